"""Which save will not fit, when the agent measures, and what a quota command's report means."""

import os
import threading
from dataclasses import replace

import pytest

from ciuic.agent.heartbeat import Report
from ciuic.agent.workers import disk
from ciuic.agent.workers.disk import DiskWatch, Plan, forecast
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import Phase
from ciuic_hook.shared.saves import space
from ciuic_hook.shared.saves.ledger import PATTERN, Kind, LedgerEntry, write_entry
from ciuic_hook.shared.saves.protection import Protection, stamps
from tests.waiting import wait_for

PLAN = Plan(folder="out", size=100, step=10, every=10, last=95)


@pytest.mark.parametrize(
    ("changes", "free", "fails"),
    [
        ({}, 100, None),
        ({}, 99, (20, 100)),
        ({"more": 2}, 300, None),
        ({"more": 2}, 299, (40, 300)),
        ({"more": 50, "last": 30}, 200, None),
        ({"spacing": 1}, 900, None),
        ({"spacing": 1}, 899, (95, 900)),
        ({"more": 1, "spacing": 30}, 299, (60, 400)),
        ({"last": 10}, 0, None),
        ({"last": 11}, 0, (11, 100)),
        ({"last": 0, "spacing": 1}, 100, None),
        ({"every": 0, "spacing": 1}, 100, None),
        ({"every": 0}, 99, (0, 100)),
        ({"step": 13}, 0, (20, 100)),
        ({"step": 13, "offset": 13}, 0, (23, 100)),
        ({"every": 1, "last": 10**12, "spacing": 1}, 500, (16, 100 * (10**12 - 10))),
    ],
)
def test_the_first_save_that_does_not_fit(changes, free, fails):
    found = forecast(replace(PLAN, **changes), 11, free)
    assert ((found["step"], found["needed"]) if found else None) == fails


class Script:
    """Saves of 100 bytes, and a disk with `free` bytes."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.run, self.free = folder, RunDir(path=folder / "run"), 50
        self.run.saves.mkdir(parents=True)
        config = RunConfig.model_validate({"run": {"name": "script"}, "job": {"command": ["train"]}})
        self.watch = DiskWatch(self.run, config)
        monkeypatch.setattr(disk, "free_space", lambda _: self.free)

    def save(self, step, name="", kind=Kind.SAVED, training="own", plan=(10, None, None), **facts):
        (path := self.folder / (name or f"step-{step}")).write_bytes(bytes(100))
        place = {
            "folder": str(self.folder),
            "path": str(path),
            "files": stamps(str(self.folder), [str(path)]),
        }
        source = {} if training == PATTERN else {space.PLAN: plan}
        entry = LedgerEntry(kind, 1, 1, training=training, step=step, source=source, **place, **facts)
        write_entry(str(self.run.saves), entry)
        return entry

    def measure(self, step, phase=Phase.FORWARD, total=45, times=2):
        worker = WorkerHeartbeat(rank=0, local_rank=0, pid=1, step=step, phase=phase)
        self.watch.seen = ((1, 1), Report(workers=(worker,), training=TrainingStatus(total=total)))
        for _ in range(times):
            self.watch.measure()
        return self.watch.facts


@pytest.fixture
def script(tmp_path, monkeypatch):
    return Script(tmp_path, monkeypatch)


def test_nothing_is_judged_during_a_save_or_its_rotation(script):
    script.save(10)
    assert script.measure(10) is None
    assert script.measure(20, Phase.SAVE) is None
    script.save(20, kind=Kind.SAVING)
    assert script.measure(21) is None
    script.save(20)
    assert script.measure(21, times=1) is None
    assert script.measure(21, times=1)["step"] == 30


def test_a_script_that_deletes_checkpoints_itself_is_not_forecast_to_keep_them(script):
    script.free = 150
    script.save(10)
    script.save(20)
    assert script.measure(21)["step"] == 40
    (script.folder / "step-10").unlink()
    assert script.measure(21) == {}


def test_a_flushed_snapshot_is_one_of_the_rotated_checkpoints(script):
    script.free = 250
    script.save(10, plan=(10, None, 2))
    assert script.measure(11)["step"] == 40
    script.save(14, reason="flushed")
    assert script.measure(15) == {}


def test_a_training_that_another_has_followed_saves_no_more(script):
    script.save(10)
    script.save(0, kind=Kind.STARTED, training="second")
    assert script.measure(3) is None


def test_an_unknown_program_may_delete_a_checkpoint_before_it_writes_the_next(script):
    for step in (10, 20):
        script.save(step, training=PATTERN)
        assert script.measure(step + 1) is None


def test_a_hanging_file_system_blocks_only_the_thread(script, monkeypatch):
    asked = threading.Event()
    script.save(10)
    script.measure(11, times=0)
    monkeypatch.setattr(disk, "free_space", lambda _: asked.set() or threading.Event().wait())
    script.watch.start(0.01)
    wait_for(asked.is_set, what="the measurement")
    assert script.watch.facts is None


@pytest.fixture
def command(monkeypatch):
    """Sets the script that stands for the quota command."""
    return lambda script: monkeypatch.setattr(
        space, "_COMMANDS", [("missing-command",), ("sh", "-c", script)]
    )


def report(owner, row):
    return f"Disk quotas for usr a ({owner}):\n  Filesystem  kbytes  quota  limit  grace  files  quota  limit  grace\n{row}\n"


@pytest.mark.parametrize(
    ("row", "quotas"),
    [
        ("/lustre  100  0  400  -  5  0  9  -", [(100 << 10, 400 << 10, False)]),
        ("/a/long/mount/point\n  300*  200  400  6d23h  5  0  0  -", [(300 << 10, 400 << 10, False)]),
        ("/lustre  300*  200  400  none  5  0  0  -", [(300 << 10, 400 << 10, True)]),
        ("/lustre  [100]  0  400  -  5  0  9  -", []),
    ],
)
def test_lustres_report(command, row, quotas):
    command(f"echo '{report('uid 7', row)}{report('gid 9', '/lustre 1 1 1 none')}'")
    assert list(space._reported("/", (7, 8))) == quotas


def test_lustre_is_asked_for_the_group_of_the_folder(tmp_path, monkeypatch):
    """`lfs quota` takes only one of -u and -g. Without them it reports the process's own user and group."""
    (tmp_path / "lfs").write_text(
        f"""#!/bin/sh
        case "$*" in
        "quota -u 7 /" | "quota /") echo '{report("uid 7", "/lustre 1 0 2 -")}';;
        "quota -g 8 /") echo '{report("gid 8", "/lustre 3 0 4 -")}';;
        esac
        """
    )
    (tmp_path / "lfs").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert list(space._reported("/", (7, 8))) == [(1 << 10, 2 << 10, False), (3 << 10, 4 << 10, False)]


def test_a_quota_command_that_hangs_is_ended(command, monkeypatch):
    monkeypatch.setattr(space, "_COMMAND_S", 0.1)
    command("exec sleep 1000")
    assert list(space._reported("/", (7, 8))) == []


def test_a_protected_copy_leaves_the_quota_to_the_next_save(script, monkeypatch):
    save = script.save(10)
    os.truncate(save.path, 1 << 20)
    save = replace(save, files=stamps(save.folder, [save.path]))
    monkeypatch.setattr("ciuic_hook.shared.saves.protection._FICLONE", 0)
    monkeypatch.setattr(space, "_quotas", lambda _: [(1 << 20, 5 << 19, False)])
    with pytest.raises(OSError, match="too few for a copy"):
        Protection(str(script.run.path)).keep(save, link=False)
