"""A user's directory in the guests, with its supervisor and its runs."""

import contextlib
import json
import secrets
import shlex
from collections.abc import Callable, Iterator
from pathlib import PurePosixPath
from typing import Any, TypeVar

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode
from tests.hosts.cluster import PYTHON, SOURCE, USER, Hosts
from tests.waiting import wait_for

T = TypeVar("T")
UNIT = "ciuic-supervisor"
LOOP = f"{PYTHON} {SOURCE}/tests/hosts/guest/loop.py"
LOOP_SETTINGS = ("checkpoint.resume=self", "checkpoint.foreign_glob=out/step-*.json")
RECIPE = f"""\
[run]
name = "standin"
steps = 100000
[job]
executor = "slurm"
nodes = 2
ranks_per_node = 1
cpus_per_node = 1
gpus_per_node = 0
time_limit_min = 60
sbatch = {{ mem = "600M" }}
command = ["{PYTHON}", "-P", "{SOURCE}/tests/standin.py", "--step-time", "STEP_S", "--save-every", "SAVE"]
[checkpoint]
without_resume = "restart"
"""
SCRIPT = f"""\
#!/bin/bash
#SBATCH --job-name=script --nodes=2 --ntasks-per-node=1 --mem=600M --time=60
mkdir -p out
srun {LOOP}
"""


def _recipe(step_s: float = 0.5, save_every: int = 10) -> str:
    return RECIPE.replace("STEP_S", str(step_s)).replace("SAVE", str(save_every))


class Project:
    """A new directory in /nfs3, /nfs4 or /local. The user works on `host`. No alert receiver is configured."""

    def __init__(self, hosts: Hosts, disk: str, host: str = "login") -> None:
        self.hosts, self.host = hosts, host
        self.path = PurePosixPath("/", disk, secrets.token_hex(4))
        self.root = self.path / "runs"
        # Files are read where they are stored, so that a test does not refresh a client's cache.
        self.owner = host if disk == "local" else "server"
        self.runs: list[Run] = []
        self.cleanup = contextlib.ExitStack()
        hosts.run(self.owner, f"install -d -m 700 -o {USER} -g {USER} {self.path} {self.root}")

    def shell(self, command: str, *, guest: str = "", **options: Any) -> str:
        """A command of the user in this directory, without a login session."""
        user = f"setpriv --reuid {USER} --regid {USER} --init-groups --reset-env"
        inside = shlex.quote(f"cd {self.path} && {command}")
        return self.hosts.run(guest or self.host, f"{user} sh -c {inside}", **options)

    def write(self, name: str, text: str) -> None:
        self.shell(f"cat >{name}", stdin=text)

    def afterwards(self, command: str, guest: str = "") -> None:
        """Root runs this command when the project is closed."""
        self.cleanup.callback(self.hosts.run, guest or self.host, command, check=False)

    def supervise(self) -> None:
        unit = f"supervisor-{self.path.name}"
        command = f"ciuic supervise --root {self.root} --log {self.path}/supervisor.log"
        self.hosts.run(self.host, f"systemd-run --collect --unit {unit} --uid {USER} {command}")
        self.afterwards(f"systemctl stop {unit}")
        self.supervisor()

    def install_system_unit(self) -> None:
        """As root, who cannot read the project."""
        self.hosts.run(self.host, f"ciuic service install --system --run-as {USER} --root {self.root}")
        self.afterwards("ciuic service uninstall --system")
        self.hosts.run(self.host, f"systemctl enable --now {UNIT}")

    def supervisor(self, after: int = 0, seconds: float = 120) -> dict[str, Any]:
        """The lock file of a supervisor whose epoch is above `after`."""

        def look() -> dict[str, Any] | None:
            text = self.hosts.run(self.owner, f"cat {self.root}/.supervisor/*/lock", check=False)
            holder = json.loads(text or "{}")
            return holder if holder.get("epoch", 0) > after and not holder["command"] else None

        return self.until(look, f"a supervisor after epoch {after}", seconds)

    def submit(self, what: str, *settings: str) -> "Run":
        options = shlex.join(f"--set={item}" for item in settings)
        said = self.shell(f"ciuic submit --root {self.root} {options} {what}")
        self.runs.append(Run(self, said.split()[-1]))
        return self.runs[-1]

    def standin(self, *settings: str, step_s: float = 0.5, save_every: int = 10) -> "Run":
        self.write("standin.toml", _recipe(step_s, save_every))
        return self.submit("standin.toml", *settings)

    def script(self, *settings: str) -> "Run":
        self.write("job.sbatch", SCRIPT)
        return self.submit("job.sbatch", *LOOP_SETTINGS, *settings)

    def create(self, *settings: str) -> "Run":
        """A run of the stand-in whose first attempt is left to the supervisor."""
        self.write("standin.toml", _recipe())
        code = (
            "from pathlib import Path; from ciuic.config import load; "
            "from ciuic.slurm.submission.create import create_run; "
            f"print(create_run(load(Path('standin.toml'), {settings!r}), Path('{self.root}')).run_id)"
        )
        self.runs.append(Run(self, self.shell(shlex.join([PYTHON, "-c", code]))))
        return self.runs[-1]

    def until(
        self, condition: Callable[[], T | None], what: str, seconds: float = 120, every_s: float = 0.5
    ) -> T:
        return wait_for(condition, seconds, what, every_s)

    def story(self) -> str:
        """Journals, logs and the queue, for the report of a failure."""
        journals = [
            f"{event.seq} {event.time % 1000:.1f} {str(event.body)[:400]}"
            for run in self.runs
            for event in run.events()
            if not isinstance(event.body, ev.AlertQueued)
        ]
        logs = f"cd {self.path}; tail -n 15 *.log *.out runs/{{.,*}}/.supervisor/*/*.log runs/*/attempts/*/logs/*"
        queue = self.hosts.run("server", "squeue; sinfo", check=False)
        return "\n".join([str(self.path), *journals, self.hosts.run(self.owner, logs, check=False), queue])


class Run:
    def __init__(self, project: Project, run_id: str) -> None:
        self.project, self.hosts, self.id = project, project.hosts, run_id
        self.path = project.root / run_id

    def events(self, kind: type[ev.Body] = ev.Body, after: int = 0) -> list[ev.Event]:
        """Those of exactly this kind, so a notice is no verdict. By default all."""
        data = self.hosts.call(self.project.owner, f"cat {self.path}/journal.jsonl").stdout
        found = filter(None, map(decode, data.split(b"\n")[:-1]))
        return [event for event in found if event.seq > after and kind in {ev.Body, type(event.body)}]

    def bodies(self, kind: type[T], after: int = 0) -> list[T]:
        return [event.body for event in self.events(kind, after)]

    def newest(self) -> int:
        return self.events()[-1].seq

    def until(self, kind: type[ev.Body], after: int = 0, seconds: float = 120, **fields: Any) -> Any:
        """The first event of this kind with these fields and a number above `after`."""

        def look() -> ev.Event | None:
            found = self.events(kind, after)
            return next((event for event in found if fields.items() <= vars(event.body).items()), None)

        return self.project.until(look, f"{kind.__name__} {fields} after event {after}", seconds)

    def ciuic(self, command: str, *options: str) -> str:
        return self.project.shell(shlex.join(["ciuic", command, self.id, *options]))

    def status(self) -> dict[str, Any]:
        return json.loads(self.ciuic("status", "--json"))

    def training(self, ranks: int = 2, seconds: float = 120) -> list[dict[str, Any]]:
        """Wait for a new checkpoint and until `status` shows every rank with a step. Returns the ranks."""
        self.until(ev.CheckpointSeen, self.newest(), seconds)

        def look() -> list[dict[str, Any]] | None:
            status = self.status()
            stepped = [rank for rank in status["ranks"] if rank["step"]]
            return stepped if status["state"] == "running" and len(stepped) == ranks else None

        return sorted(self.project.until(look, f"{ranks} training ranks"), key=lambda rank: rank["rank"])

    def recovered(self, after: int, seconds: float = 120) -> tuple[ev.Judged, ev.Recovered]:
        """The verdict that follows event `after`, and the recovery from it."""
        verdict = self.until(ev.Judged, after, seconds)
        return verdict.body, self.until(ev.Recovered, verdict.seq, seconds).body

    def kill(self, rank: dict[str, Any]) -> tuple[ev.Judged, ev.Recovered]:
        at = self.newest()
        self.hosts.run(rank["node"], f"kill -KILL {rank['pid']}")
        return self.recovered(at)

    def assert_checkpoints_have_steps(self) -> None:
        """Those of guest/loop.py, which saves every ten steps."""
        steps = [seen.step if seen.step_known else None for seen in self.bodies(ev.CheckpointSeen)]
        assert all(step and step % 10 == 0 for step in steps), steps
        assert steps == sorted(steps)
        newest = self.status()["newest_checkpoint"]
        assert newest["step"] == int(PurePosixPath(newest["path"]).stem.removeprefix("step-")), newest

    def undisturbed(self) -> bool:
        """No verdict, no restart and one job."""
        restarts = self.bodies(ev.GenerationIntended)
        return not self.bodies(ev.Judged) and not restarts and len(self.bodies(ev.AttemptIntended)) == 1


@contextlib.contextmanager
def project_on(hosts: Hosts, disk: str, host: str = "login") -> Iterator[Project]:
    """Afterwards its supervisor and all jobs have ended. Its files stay."""
    project = Project(hosts, disk, host)
    with project.cleanup:
        project.afterwards(f"scancel --user {USER}", "server")
        try:
            yield project
        finally:
            hosts.boot("server", host)
            hosts.run("server", "systemctl start nfs-server")
