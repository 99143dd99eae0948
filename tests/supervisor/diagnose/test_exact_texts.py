"""People see what the catalogue's entry says, and the part of an exception that names the fault."""

from unittest.mock import Mock

import pydantic
import pytest

from ciuic.agent.workers.worker import new_worker
from ciuic.formats.journal import events as ev
from ciuic.messages import catalog
from ciuic.supervisor.core.alerting.failures import stopped
from ciuic.supervisor.core.detect.causes import End, explain
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.diagnose.catalogue import load
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.view.timeline import story
from tests.supervisor.core import make
from tests.supervisor.core.world import small_config

LOADING = "Error(s) in loading state_dict for Net:\n\t"
OF_A_CHECKPOINT = [entry.name for entry in load().entries if entry.cause == "checkpoint"]


def explained(kind, text, *, on_page):
    """The page keeps the end of a long exception, and the output the beginning of each line."""
    printed = f'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n{kind}: {text}'
    page = {"exception_type": kind, "exception_text": text[-1100:]} if on_page else {}
    lines = tuple(line[:400] for line in printed.splitlines())
    return explain(End(rank=0, node="n0", code=1, step=0, phase="start", recorded=True, lines=lines, **page))


def alert(entry, command):
    config = small_config()
    config = config.model_copy(update={"job": config.job.model_copy(update={"command": command})})
    return stopped(make.history(), config, make.failure(cause="checkpoint", entry=entry), Stop.of("twice"))


@pytest.mark.parametrize("on_page", [True, False])
@pytest.mark.parametrize(
    ("kind", "text", "words"),
    [
        (
            "RuntimeError",
            LOADING + "Missing key(s) in state_dict: " + '"layer.weight", ' * 500,
            "Missing key",
        ),
        ("RuntimeError", LOADING + 'Unexpected key(s) in state_dict: "head.bias". ', "Unexpected key"),
        ("RuntimeError", LOADING + "size mismatch for w: copying a param with shape [1]", "size mismatch"),
        ("ValueError", "loaded state dict has a different number of parameter groups", "parameter groups"),
        ("ZeRORuntimeException", "The checkpoint being loaded used a DP world size of 2", "world size"),
    ],
    ids=["missing", "unexpected", "size", "groups", "world size"],
)
def test_a_checkpoint_that_does_not_fit_is_recognized(kind, text, words, on_page):
    found = explained(kind, text, on_page=on_page)
    assert found.entry == "checkpoint-shape"
    assert words in found.what


def test_the_alert_has_the_entrys_label_and_advice():
    found = alert("checkpoint-shape", [])
    assert "checkpoint does not fit" in found.title["en"]
    assert "不符" in found.title["zh"]
    assert "world size" in found.text["en"]
    assert "--verify" not in found.text["en"]
    assert "--verify" in alert("checkpoint-broken", []).text["en"]


@pytest.mark.parametrize("entry", ["", *OF_A_CHECKPOINT])
def test_verifying_is_never_advised_for_a_programs_own_checkpoints(entry):
    assert "--verify" not in "".join(alert(entry, ["train"]).text.values())


@pytest.mark.parametrize("stamp", ["", "1"])
def test_a_checkpoint_that_was_passed_over_is_verified_only_if_it_is_ours(stamp):
    saved = ev.CheckpointSeen(step=20, attempt=1, generation=1, stamp=stamp)
    told = story(make.events(saved, ev.GenerationResumed(attempt=1, generation=2, step=10)))[-1]
    assert "step 20" in told
    assert ("--verify" in told) == (not stamp)


def test_labels_of_entries_name_entries():
    labelled = {name.removeprefix("entry_") for name in catalog("label") if name.startswith("entry_")}
    assert labelled <= {entry.name for entry in load().entries}


@pytest.mark.parametrize("on_page", [True, False])
def test_a_validation_error_names_its_fields(on_page):
    with pytest.raises(pydantic.ValidationError) as error:
        pydantic.create_model("Zero", stage=(int, 0), bucket=(int, ...))(stage="two")
    what = explained("ValidationError", str(error.value), on_page=on_page).what
    assert "stage: Input should be a valid integer" in what
    assert "bucket: Field required" in what
    assert "further information" not in what


def test_a_cuda_error_is_not_told_by_its_debugging_hints():
    text = """CUDA error: an illegal memory access was encountered
CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."""
    assert "illegal memory access" in explained("RuntimeError", text, on_page=True).what


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (
            "ib_verbs.h:84 UCX ERROR ibv_exp_query_device(mlx5_1) returned 38: No space left on device",
            "cancelled",
        ),
        ("inotify_add_watch(/data) failed: No space left on device", "cancelled"),
        ("cp: error writing '/scratch/a': No space left on device", "disk-full"),
    ],
)
def test_only_a_disks_lack_of_space_is_a_full_disk(line, cause):
    assert diagnose_lines((line, "TERM_OWNER: job killed by owner.")).cause == cause


DISPATCH = "no handler for aten.rsub; these were tried:\n- __sub__ (Mine)\n" + "- __rsub__ (Other)\n" * 2
WORKER = 'Caught KeyError in DataLoader worker process 0.\nOriginal Traceback (most recent call last):\n  File "d.py", line 3, in get\n    return row[key]\n'


@pytest.mark.parametrize("on_page", [True, False])
@pytest.mark.parametrize(
    ("text", "words"),
    [
        (DISPATCH, "RuntimeError: no handler for aten.rsub; these were tried: - __sub__ (Mine)"),
        ("\n=====\nthe vocabulary differs\nSee the manual.", "RuntimeError: the vocabulary differs"),
        ('graph break\nfrom user code:\n   File "m.py", line 3, in f\n    g()\nSet X=1', "graph break"),
        (WORKER + "ValueError: no label\nColumns are a and b.", "ValueError: no label"),
    ],
    ids=["list", "rule", "frames", "quoted"],
)
def test_an_exception_of_several_lines_is_told_by_its_first(text, words, on_page):
    assert explained("RuntimeError", text, on_page=on_page).what.endswith(words)


def test_a_long_exception_is_told_by_its_first_line_without_any_output(tmp_path):
    worker = new_worker(tmp_path / "page", Mock(last_lines=()), rank=0, local_rank=0, now=0.0)
    worker.page.exception("E" * 300, "no handler for aten.rsub\n" + '- "__rsub__" (其他)\n' * 300)
    found = worker.ended(code=1, ordered=False, node="n0", now=1.0)
    page = {"exception_type": "RuntimeError", "exception_text": found.exception_text}
    end = End(rank=0, node="n0", code=1, step=0, phase="start", recorded=True, **page)
    assert explain(end).what.endswith("RuntimeError: no handler for aten.rsub")
