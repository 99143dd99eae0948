"""Files that another host writes, behind a model of an NFS client. `make test-hosts` has the real one."""

import errno
import fcntl
import os
import time
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.agent.inbox import Inbox
from ciuic.agent.workers.output import NodeLog
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Go, create_go
from ciuic.slurm.code.discovery import Discovery
from ciuic.slurm.code.fingerprint import Fingerprints
from ciuic.supervisor.doctor.write_visibility import Step, measure_news
from ciuic.system import files, nfs

pytestmark = pytest.mark.quick


@pytest.fixture
def client(tmp_path, monkeypatch):
    """A name that was once missing stays missing until its directory is listed."""
    missing = set()

    def cached(call, lists):
        def wrapper(path, *arguments, **options):
            if isinstance(path, int) or not Path(path).is_relative_to(tmp_path):
                return call(path, *arguments, **options)
            chain = [*reversed(Path(path).parents), Path(path)]
            if not missing.isdisjoint(chain):
                raise FileNotFoundError(errno.ENOENT, "cached", str(path))
            try:
                result = call(path, *arguments, **options)
            except FileNotFoundError:
                # Another thread may have created it since.
                missing.add(next((item for item in chain if not os.access(item, os.F_OK)), chain[-1]))
                raise
            missing.difference_update({item for item in missing if lists and item.parent == Path(path)})
            return result

        return wrapper

    for name in ("open", "stat", "lstat", "listdir", "scandir"):
        monkeypatch.setattr(os, name, cached(getattr(os, name), name in {"listdir", "scandir"}))
    return missing


def on_another_host(client, write):
    known = set(client)
    client.clear()
    write()
    client.clear()
    client.update(known)


@pytest.mark.parametrize("name", ["file", "new/directory/file"])
@pytest.mark.parametrize(
    "read",
    [files.read_bytes, nfs.exists, lambda path: nfs.names(path.parent)],
    ids=["read", "exists", "names"],
)
def test_a_name_that_was_missing_is_found_once_it_exists(tmp_path, client, name, read):
    path = tmp_path / name
    assert not path.exists()
    on_another_host(client, lambda: (path.parent.mkdir(parents=True, exist_ok=True), path.write_text("x")))
    assert not path.exists(), "the model caches"
    assert read(path)


@pytest.mark.parametrize("name", ["new", "new/inner"])
def test_a_directory_that_another_host_has_just_created_is_accepted(tmp_path, client, name):
    path = tmp_path / name
    assert not path.exists()
    on_another_host(client, lambda: path.mkdir(parents=True))
    with pytest.raises(FileExistsError):
        path.mkdir(parents=True, exist_ok=True)
    nfs.make_directory(path, parents=True)
    (path / "file").touch()
    with pytest.raises(FileExistsError):
        nfs.make_directory(path / "file")


def test_an_agent_that_asked_too_early_sees_the_start_file(tmp_path, client):
    run = RunDir(path=tmp_path / "run")
    run.attempt(1).path.mkdir(parents=True)
    news = Inbox(run, 1, local=False, tell=pytest.fail)
    news.refresh(0.0, peers_matter=False)
    go = Go(attempt=1, generation=1, members=("n0", "n1"), master="n0", port=1)
    on_another_host(client, lambda: create_go(run, go))
    news.refresh(1.0, peers_matter=False)
    assert news.go == go


def test_an_exclusive_lock_is_tested_through_a_descriptor_that_nfs_accepts(tmp_path, monkeypatch):
    flock = fcntl.flock

    def strict(descriptor, kind):
        if kind & fcntl.LOCK_EX and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        flock(descriptor, kind)

    monkeypatch.setattr(fcntl, "flock", strict)
    with (tmp_path / "lock").open("w+") as holder:
        assert not files.lock_is_shared(tmp_path / "lock")
        flock(holder, fcntl.LOCK_SH)
        assert files.lock_is_shared(tmp_path / "lock")


def test_the_last_lines_of_a_node_log_reach_the_server_without_further_output(tmp_path, monkeypatch):
    clock, on_server = [1000.0], []
    monkeypatch.setattr("ciuic.agent.workers.output.time.monotonic", lambda: clock[0])
    monkeypatch.setattr(os, "fdatasync", lambda _: on_server.append((tmp_path / "log").read_text()))
    log = NodeLog(tmp_path / "log")
    for turn in range(200):
        if turn < 45:
            log.add(1, 0, f"line {turn}")
        log.flush()
        clock[0] += 0.1
    assert on_server[-1].endswith("line 44\n")
    assert len(on_server) <= 4, "not for each line, and not while nothing is written"
    log.close()


def test_the_search_for_checkpoints_leaves_no_missing_name_in_the_cache(tmp_path, client, monkeypatch):
    monkeypatch.setattr(nfs, "_is_of_type", lambda *_: True)
    pattern = CheckpointPattern("out/a/step-*/done", r"(\d+)", tmp_path, tmp_path / "run")
    for path in ("out", "out/a/step-5/done"):
        assert (pattern.matches(), pattern.unmarked(), client) == ([], [], set())
        on_another_host(client, lambda path=path: (tmp_path / path).mkdir(parents=True))
    assert [match.step for match in pattern.matches()] == [5]


def test_the_preparation_of_a_start_leaves_no_output_path_in_the_cache(tmp_path, client, monkeypatch):
    monkeypatch.setattr(nfs, "_is_of_type", lambda *_: True)
    run, project = RunDir(path=tmp_path / "run"), tmp_path / "project"
    for folder in (run.path, run.saves, project):
        folder.mkdir()
    job = {"command": ["train", "--output_dir=results/a", "--logs", "logs"], "workdir": str(project)}
    config = RunConfig.model_validate({"job": job})
    assert CheckpointProtector(run, (1, 1), config, print).prepare((1, 1))
    assert not [path for path in client if path.parent == project and not path.name.startswith(".ciuic-")]


def test_doctor_sees_a_node_that_starts_later(tmp_path, client, monkeypatch):
    peer = tmp_path / ".doctor-lag-7" / "1"
    answer = '{"count": 1, "read": {"0": 99}, "done": true}'
    monkeypatch.setattr(Path, "read_bytes", lambda path, read=Path.read_bytes: path.stat() and read(path))
    monkeypatch.setattr(time, "sleep", lambda _: peer.write_text(answer))
    assert measure_news(tmp_path, Step(name="7", node=0, nodes=2), limit_s=10).silent == ()


def test_the_search_for_the_jobs_code_leaves_no_missing_name_in_the_cache(tmp_path, client, monkeypatch):
    monkeypatch.setattr(nfs, "_is_of_type", lambda *_: True)
    (tmp_path / "run.sh").write_text("python Train.py --output_dir out/a\ncd results\n")
    (tmp_path / "Train.py").write_text("import wandb")
    Discovery(found := Fingerprints(), tmp_path, {}).follow(["bash", "run.sh"])
    assert ([path.name for path in found.files], client) == (["run.sh", "Train.py"], set())
