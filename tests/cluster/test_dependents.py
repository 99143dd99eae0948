"""On a real Slurm: a job that waits with `afterok` starts if the run completes in that job, and never otherwise."""

import os
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from tests.cluster import faults
from tests.cluster.conftest import Field, history, job_id, members, newest
from tests.cluster.test_interruptions import job_line
from tests.cluster.test_scripts import PYTHON, TRAIN, Project, project, slow
from tests.waiting import wait_for

__all__ = ["project"]
pytestmark = pytest.mark.timeout(300)
SCRIPT = f"#SBATCH --nodes=2 --ntasks-per-node=1\nsrun {TRAIN}\n"
KINDS = ["recipe", pytest.param("script", marks=slow)]


def training(project: Project, kind: str, spares: int = 0) -> RunDir:
    field = project.field
    if kind == "script":
        project.submit(SCRIPT, sets=(f"job.spare_nodes={spares}",))
        project.training(2)
    else:
        field.hold(5, 15)
        project.run = field.submit(field.config("--save-every=2", job={"spare_nodes": spares}))
        field.supervise()
        field.until_step(project.run, 5)
    field.until_agents(project.run, 2 + spares)
    return project.run


def finish(project: Project) -> None:
    project.field.release()
    (project.path / "finish").touch()
    assert project.field.until_end(project.run) == "completed", project.field.story(project.run)


def dependent(field: Field, job: str) -> str:
    options = ("--parsable", f"--dependency=afterok:{job}", "--job-name=after", "--output=/dev/null")
    return field.cluster.run("sbatch", *options, "--wrap=true")


def starts(field: Field, job: str, after: str) -> bool:
    def decided() -> str:
        line = job_line(field, after)
        return line if "JobState=COMPLETED" in line or "DependencyNeverSatisfied" in line else ""

    line = wait_for(decided, 150, lambda: job_line(field, job) + job_line(field, after))
    field.cluster.run("scancel", after, check=False)
    print(job_line(field, job))
    return "JobState=COMPLETED" in line


def lose_member(field: Field, run: RunDir) -> None:
    field.cluster.kill_node(members(run)[1])


def kill_agent(field: Field, run: RunDir) -> None:
    os.kill(faults.agent_of(run, members(run)[1]), signal.SIGKILL)


def freeze_agent(field: Field, run: RunDir) -> None:
    os.kill(faults.agent_of(run, members(run)[1]), signal.SIGSTOP)


def kill_rank(field: Field, run: RunDir) -> None:
    faults.hit(run, 1)


def lose_spare(field: Field, run: RunDir) -> None:
    (spare,) = {"n1", "n2", "n3"} - set(members(run))
    field.cluster.kill_node(spare)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "fault",
    [
        lose_member,
        *(pytest.param(it, marks=slow) for it in (kill_agent, freeze_agent, kill_rank, lose_spare, None)),
    ],
)
def test_a_completed_run_starts_it(project: Project, kind, fault) -> None:
    field, run = project.field, training(project, kind, spares=1)
    job, at = job_id(run), newest(run)
    after = dependent(field, job)
    if fault:
        fault(field, run)
    if fault not in {lose_spare, None}:
        field.until_event(run, ev.GenerationWent, after=at, generation=2)
    finish(project)
    assert len(history(run).attempts) == 1
    assert starts(field, job, after), field.story(run)
    assert "JobState=COMPLETED" in job_line(field, job)
    assert "ExitCode=0:0" in job_line(field, job)


@slow
@pytest.mark.parametrize("kind", ["recipe", "script"])
@pytest.mark.parametrize("why", ["time limit", "pause"])
def test_a_job_that_has_saved_does_not_even_if_it_is_submitted_later(project: Project, kind, why) -> None:
    field, run = project.field, training(project, kind)
    job = job_id(run)
    if why == "pause":
        field.ciuic("pause", run.run_id)
    else:
        field.cluster.run("scancel", "--signal=USR1", *["--batch"] * (kind == "script"), job)
    wait_for(lambda: history(run).attempts[0].ended, 120, lambda: field.story(run))
    assert "ExitCode=75:0" in job_line(field, job)
    assert not starts(field, job, dependent(field, job))


# It logs its total, and exits with 0 when it is asked to save, or at step $LAST.
COUNTER = """
import os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
for step in range(1, int(os.environ["LAST"])):
    print(f" iteration {step}/ 100000 | lm loss: 2.0E+00 |", flush=True)
    time.sleep(0.1)
sys.exit(int(os.environ["CODE"]))
"""


@slow
@pytest.mark.parametrize("mode", ["rank", "once"])
@pytest.mark.parametrize("end", ["completed", "paused", "failed"])
def test_the_exit_code_counts_only_if_the_program_has_chosen_it(project: Project, mode, end) -> None:
    field = project.field
    (project.path / "counter.py").write_text(COUNTER)
    variables = {"LAST": "100000" if end == "paused" else "20", "CODE": "78" if end == "failed" else "0"}
    sets = ("job.executor=slurm", f"job.launch={mode}", "checkpoint.resume=self")
    run = project.start("run", "--", "sh", "-c", f"exec {PYTHON} counter.py", sets=sets, **variables)
    after = dependent(field, job := job_id(run))
    if end == "paused":
        field.until_event(run, ev.StateChanged, state="running")
        field.ciuic("pause", run.run_id)
    assert field.until_end(run) == end, field.story(run)
    assert starts(field, job, after) == (end == "completed"), field.story(run)


# Its first start dies at step 30. The later ones exit with 0 at step 3, after a save if the argument is "saves".
BEHIND = """
import os, pathlib, sys, time
from ciuic_progress import Phase, page_from_environment
page = page_from_environment()
first = (os.environ["CIUIC_ATTEMPT"], os.environ["CIUIC_GENERATION"]) == ("1", "1")
for step in range(1, 31 if first else 4):
    page.mark(step=step, phase=Phase.FORWARD)
    time.sleep(0.1)
if first:
    os.kill(os.getpid(), 9)
if sys.argv[1] == "saves":
    pathlib.Path("save-3.pt").write_text("weights")
"""


@slow
@pytest.mark.parametrize("saves", [True, False])
def test_the_supervisor_decides_on_a_start_that_ends_behind_the_last(project: Project, saves) -> None:
    field = project.field
    (project.path / "behind.py").write_text(BEHIND)
    sets = (
        "job.executor=slurm",
        "checkpoint.resume=self",
        "checkpoint.foreign_glob=save-*.pt",
        "supervisor.max_failures=2",
    )
    run = project.start("run", "--", sys.executable, "behind.py", "saves" if saves else "no", sets=sets)
    after = dependent(field, job := job_id(run))
    assert starts(field, job, after) == saves, field.story(run)
    assert (history(run).state == "completed") == saves, field.story(run)
    assert "waiting" in (run.attempt(1).logs / "n1.log").read_text()
