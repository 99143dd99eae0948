"""Real Ray under sbatch. Ray probes outside addresses, so each test runs in a network namespace without a route."""

import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import VerdictKind
from ciuic.system.process_tree import environment_of, read_table
from tests.cluster.conftest import beats, bodies, history
from tests.cluster.test_scripts import TASK, Project, project

__all__ = ["project"]
PYTHON = os.environ.get("CIUIC_RAY_PYTHON", "")
ISOLATED = "CIUIC_TEST_ISOLATED"
pytestmark = [
    pytest.mark.skipif(not PYTHON, reason="CIUIC_RAY_PYTHON is not set"),
    pytest.mark.slow,
    pytest.mark.timeout(900),
]
SMALL = "--num-cpus=1 --object-store-memory=100000000 --node-ip-address=127.0.0.1"
SCRIPT = """
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=2
export RAY_USAGE_STATS_ENABLED=0 RAY_ADDRESS=127.0.0.1:{port} GLOO_SOCKET_IFNAME=lo RAY_TMPDIR={temporary}
export HOME="$PWD" RAY_worker_niceness=0  # or other tests would starve its workers
set -e
{start}
{python} train.py --until finish {options}
"""
BLOCKING = """
nodes=($(scontrol show hostnames))
srun -N1 -n1 -w ${{nodes[0]}} {ray} start --head --port={port} --include-dashboard=false {small} --block &
until (: </dev/tcp/127.0.0.1/{port}) 2>/dev/null; do kill -0 $!; sleep 1; done
srun -N1 -n1 -w ${{nodes[1]}} {ray} start --address=$RAY_ADDRESS {small} --block &
until [ $(find $RAY_TMPDIR -name 'raylet*' -type s | wc -l) -ge 2 ]; do kill -0 $!; sleep 1; done
"""
DAEMON = "{step} {ray} start --head --port={port} --include-dashboard=false {small}"


@pytest.fixture
def isolated(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Project | None]:
    """Outside the namespace, it runs the test inside one and gives None."""
    if ISOLATED in os.environ:
        assert len(Path("/proc/net/route").read_text().splitlines()) <= 1
        yield request.getfixturevalue("project")
        return
    # Slurm resolves no address on a host that has only 127.0.0.1.
    setup = 'ip link set lo up && ip address add 127.0.0.2/8 dev lo && exec "$@"'
    inside = ["unshare", "--net", "sh", "-c", setup, "sh"]
    if subprocess.run([*inside, "true"], check=False).returncode:
        pytest.skip("no network namespace can be made")
    command = [
        *inside,
        sys.executable,
        "-P",
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        f"--basetemp={tmp_path}/in",
        request.node.nodeid,
    ]
    done = subprocess.run(command, env=os.environ | {ISOLATED: "1"}, cwd=request.config.rootpath, check=False)
    assert done.returncode == 0
    yield None


class Ray:
    """A run of the script."""

    def __init__(self, project: Project, temporary: str, start: str, options: str, step: str = "") -> None:
        self.project, self.temporary = project, temporary
        shutil.copy(TASK.with_name("ray_train.py"), project.path / "train.py")
        (project.path / ".ray").mkdir()
        (project.path / ".ray/auth_token").write_text(secrets.token_hex(32))
        python = shlex.quote(PYTHON)
        words = {"python": python, "port": 6379, "temporary": temporary, "options": options}
        start = start.format(ray=f"{python} -m ray.scripts.scripts", small=SMALL, step=step, **words)
        script = SCRIPT.format(start=f"rm -rf $RAY_TMPDIR/*\n{start}", **words)
        self.run = project.submit(script, sets=("checkpoint.foreign_glob=out/step-*.pt",))

    def starts(self, count: int) -> list[list[int]]:
        """Rank, pid and first step of so many workers, once the last ones have trained past a checkpoint."""
        path = self.project.path / "starts"

        def started() -> bool:
            assert not history(self.run).state.final, self.project.field.story(self.run)
            return path.exists() and path.read_text().count("\n") >= count

        self.project.until(started, f"{count} starts", 300)
        found = [list(map(int, line.split())) for line in path.read_text().splitlines()]
        self.project.until(lambda: self.step > found[-1][2] + 12, "steps")
        return found

    @property
    def step(self) -> int:
        return max((worker.step for beat in beats(self.run) for worker in beat.workers), default=0)

    def processes(self) -> set[tuple[int, int]]:
        """Ray's workers overwrite their environment, but share only this namespace with the test."""
        own = Path("/proc/self/ns/net").readlink()
        found = set()
        for pid, process in read_table().items():
            try:
                here = Path(f"/proc/{pid}/ns/net").readlink() == own
            except OSError:
                continue
            ours = process.name.startswith("ray") or environment_of(pid).get("RAY_TMPDIR") == self.temporary
            if here and ours and process.alive:
                found.add((pid, process.started))
        return found

    def failures(self) -> list[ev.Judged]:
        return [item for item in bodies(self.run, ev.Judged) if item.verdict != VerdictKind.COMPLETED]

    def nothing_is_left(self) -> None:
        self.project.field.until_gone(self.run)
        self.project.until(lambda: not self.processes(), "no process")


@pytest.fixture
def temporary() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="ray-") as folder:  # short, because it holds sockets
        yield folder


@pytest.mark.parametrize(
    ("start", "options", "workers"),
    [(BLOCKING, "", 2), (DAEMON, "--api actor", 1)],
    ids=["train", "actor"],
)
def test_a_worker_is_left_to_ray_and_a_driver_is_restarted(
    isolated: Project | None, temporary: str, start: str, options: str, workers: int
) -> None:
    if isolated is None:
        return
    ray = Ray(isolated, temporary, start, options)
    os.kill(ray.starts(workers)[-1][1], signal.SIGKILL)
    assert ray.starts(2 * workers)[-1][2] >= 10
    assert not ray.failures(), isolated.field.story(ray.run)
    before = ray.processes()
    os.kill(int((isolated.path / "driver").read_text()), signal.SIGKILL)
    assert ray.starts(3 * workers)[-1][2] >= 20
    assert not before & ray.processes()
    (isolated.path / "finish").touch()
    assert isolated.field.until_end(ray.run) == "completed", isolated.field.story(ray.run)
    assert [item.verdict for item in ray.failures()] == [VerdictKind.CRASHED]
    assert len(history(ray.run).attempts) == 1
    ray.nothing_is_left()


def test_a_cancel_ends_a_daemon_that_a_step_has_left(isolated: Project | None, temporary: str) -> None:
    if isolated is None:
        return
    ray = Ray(isolated, temporary, DAEMON, "--api actor", step="srun -N1 -n1 -r1 setsid -w")
    ray.starts(1)
    assert ray.processes()
    isolated.field.ciuic("cancel", ray.run.run_id)
    assert isolated.field.until_end(ray.run) == "cancelled"
    ray.nothing_is_left()


def test_a_deadlock_in_the_workers_training_threads_is_proved(
    isolated: Project | None, temporary: str
) -> None:
    if isolated is None:
        return
    ray = Ray(isolated, temporary, BLOCKING, "")
    ray.starts(2)
    (isolated.path / "deadlock").touch()
    assert ray.starts(4)[-1][2] >= 10
    found = [(item.verdict, item.limits.get("mismatch")) for item in ray.failures()]
    assert found == [(VerdictKind.STALLED, None), (VerdictKind.HUNG, True)]
    (isolated.path / "finish").touch()
    assert isolated.field.until_end(ray.run) == "completed", isolated.field.story(ray.run)
    ray.nothing_is_left()
