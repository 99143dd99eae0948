"""A new job finds what an earlier one has saved under its id."""

import os
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.sbatch.requeue import JobIdLinks, restart_variables
from ciuic.agent.identity import Identity
from ciuic.config import parse
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Claim, claim_attempt
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, of_kind
from tests.waiting import wait_for


class Jobs:
    def __init__(self, folder: Path) -> None:
        self.run, self.work, self._attempt = RunDir(path=folder / "runs" / "r"), folder / "work", 0
        self.work.mkdir()

    def start(self, job_id: int, script: str = "") -> bool:
        """Whether the job may start its command."""
        self._attempt += 1
        place = self.run.attempt(self._attempt)
        place.path.mkdir(parents=True)
        claim_attempt(self.run, self._attempt, Claim(job_id=str(job_id), restart=0))
        (self.work / "job.sh").write_text(script)
        job = {"command": ["bash", "job.sh"], "workdir": str(self.work)}
        config = parse({"job": job, "checkpoint": {"resume": "self"}}, source="test", bases=())
        me = Identity(node="n1", index=0, job_id=str(job_id), restart=0, host="h", local=False)
        links = JobIdLinks(self.run, self._attempt, config, me, print)
        wait_for(lambda: links.ready(1) or of_kind(Ledger(self.run).read(), Kind.LOST))
        place.go(1).touch()
        return links.ready(1)

    def write(self, *names: str) -> None:
        for name in names:
            (self.work / name).parent.mkdir(parents=True, exist_ok=True)
            (self.work / name).write_text(name)

    @property
    def links(self) -> dict[str, str]:
        paths = filter(Path.is_symlink, self.work.parent.rglob("*"))
        return {os.path.relpath(path, self.work): str(path.readlink()) for path in paths}


@pytest.fixture
def jobs(tmp_path: Path) -> Jobs:
    return Jobs(tmp_path)


def test_folders_and_checkpoint_files_are_linked_but_no_logs(jobs: Jobs) -> None:
    jobs.start(48211)
    jobs.write("a/b/run_48211/x", "a/b/run_48212/x", "m-48211.pt", "slurm-48211.out", "148211/x")
    jobs.start(48300)
    assert jobs.start(48377)
    assert jobs.links == {
        **{f"a/b/run_{later}": "run_48211" for later in (48300, 48377)},
        **{f"m-{later}.pt": "m-48211.pt" for later in (48300, 48377)},
    }


def test_a_short_id_is_told_from_other_numbers(jobs: Jobs) -> None:
    jobs.write("llama-5/x")
    os.utime(jobs.work / "llama-5", (0, 0))
    jobs.start(5)
    jobs.write("ckpt/5/step-5/x", "series/5/x", "series/10/x", "out/checkpoint-5/x", "own/ckpt-5/x")
    assert jobs.start(6, "ID=${SLURM_JOB_ID:-0}\ntrain --to own/ckpt-$ID")
    assert jobs.links == {"ckpt/6": "5", "own/ckpt-6": "ckpt-5"}


def test_a_short_id_counts_only_where_the_program_reads_it(jobs: Jobs) -> None:
    jobs.start(5)
    jobs.write("out/5/x")
    assert jobs.start(6, "python train.py")
    assert not jobs.links
    (jobs.work / "train.py").write_text("from paths import job")
    (jobs.work / "paths.py").write_text("job = os.getenv('SLURM_JOB_ID')")
    assert jobs.start(7, "python train.py")
    assert jobs.links == {"out/7": "5"}


def test_places_outside_the_working_directory(jobs: Jobs) -> None:
    top = jobs.work.parent
    jobs.start(48211)
    jobs.write(*(f"../{name}/48211/x" for name in ("shell", "python", "known", "unknown")))
    (jobs.work / "train.py").write_text(f'out = os.path.join("{top}/python", job)')
    Ledger(jobs.run).add(LedgerEntry(Kind.SAVED, 1, 1, path=f"{top}/known/48211/x"))
    assert jobs.start(48212, f'BASE={top}/shell\ntrain.py --out "${{BASE}}/$SLURM_JOB_ID"')
    assert set(jobs.links) == {f"../{name}/48212" for name in ("shell", "python", "known")}


@pytest.mark.parametrize("first", [8, 48218])
def test_above_a_checkpoint_only_its_own_path_is_linked(jobs: Jobs, first: int) -> None:
    jobs.start(first)
    saved = f"../store/a{first}b/model.pt"
    jobs.write(saved, f"../store/other-{first}/x", f"../pymp-gpc{first}ib/x", f"../{first}/x")
    Ledger(jobs.run).add(LedgerEntry(Kind.SAVED, 1, 1, path=str((jobs.work / saved).resolve())))
    assert jobs.start(first + 1, "train --job $SLURM_JOB_ID")
    assert set(jobs.links) == {f"../store/a{first + 1}b"}


@pytest.mark.parametrize("first", [8, 48218])
def test_in_a_folder_for_all_users_only_the_scripts_names_are_linked(jobs: Jobs, first: int) -> None:
    jobs.start(first)
    jobs.write(*(f"../all/{name}{first}/x" for name in ("mine-", "me/ckpt/", "other-", "else/run-")))
    (top := jobs.work.with_name("all")).chmod(0o1777)
    script = f"TMPDIR={top}\ntrain {top}/mine-$SLURM_JOB_ID {top}/$(whoami)/ckpt/$SLURM_JOB_ID"
    assert jobs.start(first + 1, script)
    assert set(jobs.links) == {f"../all/{name}{first + 1}" for name in ("mine-", "me/ckpt/")}


@pytest.mark.parametrize(
    ("script", "folder"),
    [
        ("train --job $SLURM_JOB_ID", "pymp-gpc8ib7l"),
        ("source ../home/.bashrc; train --job $SLURM_JOB_ID", "../home/other/run-8"),
        ("export MASTER_PORT=$((20000 + SLURM_JOB_ID))", "data-8"),
        ("torchrun --master-port $((20000 + ${SLURM_JOB_ID} % 1000)) train.py", "data-8"),
    ],
)
def test_a_short_id_in_an_unrelated_name_is_not_linked(jobs: Jobs, script: str, folder: str) -> None:
    jobs.start(8)
    jobs.write(f"{folder}/x")
    assert jobs.start(9, script)
    assert not jobs.links


def test_a_folder_that_slurm_has_made_gets_the_old_content(jobs: Jobs) -> None:
    jobs.start(48211)
    jobs.write("48211/ckpt/x", "48211/task.log", "48212/job.out")
    assert jobs.start(48212)
    assert jobs.links == {"48212/ckpt": "../48211/ckpt"}


@pytest.mark.parametrize(
    ("script", "starts"),
    [
        ("train --save ckpt/$SLURM_JOB_ID", True),
        ("train --rdzv_id $SLURM_JOB_ID --run_name ckpt-$SLURM_JOB_ID --cache $X/$SLURM_JOB_ID", True),
        ("train --save $(find-scratch)/$SLURM_JOB_ID", False),
        ("CKPT=/only/in/a/container/$SLURM_JOB_ID", False),
        ("cd $(somewhere)\ntrain --save ckpt/$SLURM_JOB_ID", False),
        ("python -c 'ckpt = base() / os.environ[\"SLURM_JOB_ID\"]'", False),
    ],
)
def test_without_a_find_the_job_starts_only_if_nothing_can_be_elsewhere(
    jobs: Jobs, script: str, starts: bool
) -> None:
    assert jobs.start(48211, script)
    assert jobs.start(48212, script) == starts


def test_a_link_for_something_else_does_not_excuse_missing_checkpoints(jobs: Jobs) -> None:
    jobs.start(48211)
    jobs.write("logs/48211/rank0.log")
    assert not jobs.start(48212, "train --logs logs/$SLURM_JOB_ID --save $(scratch)/ckpt/$SLURM_JOB_ID")


def test_a_pattern_finds_each_checkpoint_once(jobs: Jobs) -> None:
    jobs.start(9)
    jobs.write("ckpt/9/step-20")
    jobs.start(10, "train ckpt/$SLURM_JOB_ID")
    found = CheckpointPattern("ckpt/*/step-*", r"(\d+)", jobs.work, jobs.run.path).matches()
    assert (list(jobs.links), [item.path for item in found]) == (["ckpt/10"], [jobs.work / "ckpt/9/step-20"])


def test_a_job_that_never_started_its_command_is_no_restart(jobs: Jobs) -> None:
    jobs.start(1)
    for at in ((1, 1), (1, 2), (2, 1), (3, 1)):
        Ledger(jobs.run).add(LedgerEntry(Kind.RESTART, *at))
    assert restart_variables(jobs.run, (1, 1)) == {}
    assert restart_variables(jobs.run, (3, 1)) == {"SLURM_RESTART_COUNT": "2"}
