"""After a resume, a program's CSV files and TensorBoard runs are those of an undisturbed run."""

import re
import sys
from collections import defaultdict

import pytest
from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

from tests.ciuic_hook.resume.test_snapshots import ROOT, TORCHRUN, slow, unsupervised

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]
LIGHTNING, TRAINER = (ROOT / f"tests/programs/logging_{name}.py" for name in ("lightning", "trainer"))


def curves(folder):
    """Of one TensorBoard run: the steps and values of each curve, except times and a placeholder."""
    events = EventAccumulator(str(folder), size_guidance={"tensors": 0}).Reload()
    tags = [tag for tag in events.Tags()["tensors"] if not re.search("runtime|second|hp_metric", tag)]
    points = {tag: [(it.step, *it.tensor_proto.float_val) for it in events.Tensors(tag)] for tag in tags}
    return {tag: found for tag, found in points.items() if any(len(item) > 1 for item in found)}


def logs(project):
    """By folder. Trainer's are named by the time, so those of one training are listed under their parent."""
    found = defaultdict(list)
    for folder in sorted({path.parent for path in project.rglob("*tfevents*")}):
        name = folder.parent if folder.parent.name == "runs" else folder
        found[str(name.relative_to(project))].append(curves(folder))
    for path in project.rglob("metrics.csv*"):
        found[str(path.relative_to(project))] = path.read_text().splitlines()
    return dict(found)


def finish(starts, command, *deaths):
    for place in deaths:
        assert starts.execute(*command, DIE=place)[0] != 0
    assert starts.execute(*command)[0] == 0


def case(variant, *deaths, snapshots=False, marks=slow):
    name = "-".join([*variant.split(), *(["snapshots"] if snapshots else []), *deaths])
    return pytest.param(variant, deaths, snapshots, marks=marks, id=name)


@pytest.mark.parametrize(
    ("variant", "deaths", "snapshots"),
    [
        case("", "0-15", marks=()),
        case("fixed", "0-15", "setup"),
        case("", "0-9", "0-21", snapshots=True),
        case("", "0-3"),
        case("by-step", "0-11", "0-14"),
        case("by-validation", "0-15"),
        case("two", "0-15", "1-15"),
        case("two skips", "1-15"),
        case("two shared", "1-15"),
        case("ranks", "0-8"),
    ],
)
def test_lightning_continues_its_logs(make_starts, tmp_path, variant, deaths, snapshots):
    starts = make_starts(snapshots=snapshots, memory_interval_steps=1)
    command = [sys.executable, *(TORCHRUN if variant == "ranks" else ()), LIGHTNING, *variant.split()]
    finish(starts, command, *deaths)
    control = unsupervised(tmp_path, command)
    found, wanted = logs(starts.work), logs(control)
    if "shared" in variant:  # a purge would hide the other training's steps too
        (run,) = found["out/board/version_0"]
        assert [step for step, _ in run["loss"]] == [*range(24), *range(15), *range(12, 24)]
        found["out/board/version_0"] = wanted["out/board/version_0"]
    assert found == wanted
    folders = [{path.relative_to(top) for path in top.glob("out/*/*")} for top in (starts.work, control)]
    assert folders[0] == folders[1]


@pytest.mark.parametrize(
    ("variant", "deaths", "snapshots"),
    [case("", "0-12"), case("", "0-5", "0-13", snapshots=True), case("two", "1-12")],
)
def test_trainer_continues_its_tensorboard_run(make_starts, tmp_path, variant, deaths, snapshots):
    starts = make_starts(snapshots=snapshots, memory_interval_steps=1)
    command = [sys.executable, TRAINER, variant]
    finish(starts, command, *deaths)
    found, wanted = logs(starts.work), logs(unsupervised(tmp_path, command))
    if variant == "two":  # the finished training logs its summary again, and the script its evaluation
        for (run,) in (found["out/0/runs"], wanted["out/0/runs"]):
            run.update({tag: run[tag][-1:] for tag in run if re.search("train_loss|flos|test/|epoch", tag)})
    assert found == wanted
