"""From a script to the settings of its run, and to the options of each attempt."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from ciuic.config import ConfigError
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.messages import code_of
from ciuic.slurm.sbatch.concealed import conceal_script, recover_secrets
from ciuic.slurm.sbatch.options import values
from ciuic.slurm.sbatch.recipe import ScriptRecipe, from_script
from ciuic.slurm.sbatch.request import Attempt, script_options
from ciuic.slurm.sbatch.stored import job_name, read_script, read_submission
from ciuic.slurm.scheduler.squeue import Answer
from ciuic.system.secrets import reveal

TOKEN = "hf_" + "a1B2" * 9
FIRST, LATER = Attempt(tag="TAG"), Attempt(tag="TAG", continues=True, exclude=["n2"])


def slurm(command: Sequence[str]) -> Answer:
    partitions = "PartitionName=debug Default=NO DefaultTime=00:10:00 MaxTime=01:00:00\n"
    return Answer(code=0, out="ClusterName = here\n" if "config" in command else partitions, err="")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def recipe(options: str = "", body: str = "srun python train.py", *line: str) -> ScriptRecipe:
    Path("job.sh").write_text(f"#!/bin/bash\n#SBATCH {options}\n{body}\n")
    return from_script(Path("job.sh"), line, ["--lr", "3"], environment={}, ask=slurm)


def requested(options: str, attempt: Attempt = FIRST, **settings: Any) -> dict[str, str]:
    made = recipe(options)
    return values(script_options(made.submission, Job(**made.settings["job"] | settings), attempt))


def test_options_pass_through_and_only_supervision_is_added() -> None:
    assert requested(
        "-N 2-4 --gres=gpu:h100:8 --hint=nomultithread --site-option=1 -o logs/%x.out -D work"
    ) == {
        "job-name": "job.sh",
        "nodes": "2-4",
        "gres": "gpu:h100:8",
        "hint": "nomultithread",
        "site-option": "1",
        "output": "logs/%x.out",
        "chdir": str(Path.cwd() / "work"),
        "comment": "TAG",
        "signal": "B:USR1@300",
        "no-requeue": "",
        "no-kill": "",
    }


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        ("-N 2-4 --gres=gpu:h100:8,nvme:1 -t 1-12", {"nodes": 2, "gpus_per_node": 8, "time_limit_min": 2160}),
        (
            "-n 16 --ntasks-per-node=8 --gpus-per-task=1",
            {"nodes": 2, "gpus_per_node": 8, "ranks_per_node": 8},
        ),
        ("-n 16 --gpus=16", {"nodes": 1, "gpus_per_node": 0}),
        ("-w n[1-3] -p a,b -A 'our lab'", {"nodes": 3, "partition": "a,b", "account": ""}),
        ("-p debug", {"time_limit_min": 10}),
        ("-t 0", {"time_limit_min": 365 * 24 * 60}),
        ("-t 60 --signal=B:SIGTERM@900", {"signal_before_limit_s": 900}),
        ("-t 2 --signal=10@5", {"signal_before_limit_s": 30}),
    ],
)
def test_settings_follow_the_options(options: str, settings: dict[str, Any]) -> None:
    job = recipe(options).settings["job"]
    assert {key: job[key] for key in settings} == settings
    assert job["command"] == ["/bin/bash", job["script"], "--lr", "3"]
    assert not Job(**job).contradictions()


def test_later_attempts_wait_for_nothing_append_and_avoid_the_bad_node() -> None:
    options = (
        "-d afterok:7,singleton -b now+1hour -H --open-mode=truncate -x n[8-9] -w n[1-2] --comment='a b'"
    )
    first, later = requested(options), requested(options, LATER)
    assert (first["dependency"], first["open-mode"], first["nodelist"]) == (
        "afterok:7,singleton",
        "truncate",
        "n[1-2]",
    )
    assert {"begin", "hold"} <= set(first) - set(later)
    assert (later["dependency"], later["open-mode"], later["comment"]) == ("singleton", "append", "a b TAG")
    assert (later["exclude"], later["nodelist"], later["nodes"]) == ("n8,n9,n2", "n1", "2")


def test_settings_override_the_header() -> None:
    found = requested(
        "-N2 -n8 --ntasks-per-node=4 --gres=gpu:4,nvme:1 --mem=8G -t 60 -p a",
        nodes=3,
        gpus_per_node=8,
        cpus_per_node=16,
        time_limit_min=90,
        sbatch={"mem_per_cpu": "1G"},
    )
    expected = {"nodes": "3", "gpus-per-node": "8", "gres": "nvme:1", "cpus-per-task": "4", "time": "90"}
    assert found.items() >= (expected | {"mem-per-cpu": "1G", "partition": "a"}).items()
    assert not {"mem", "ntasks"} & set(found)


@pytest.mark.parametrize(
    ("options", "body", "code"),
    [
        ("-a 0-3", "", "array"),
        ("--arr=1", "", "array"),
        ("-N1", "#PBS -t 1-3", "array"),
        ("-N1\n#SBATCH hetjob\n#SBATCH -N2", "", "heterogeneous"),
        ("-W", "", "wait"),
        ("-M elsewhere", "", "other_cluster"),
        ("-N2 --container-image=nvcr.io#nvidia/pytorch", "", "container_edit"),
        ("--environment=torch", "srun python train.py", "container_edit"),
        ("--container=/bundle", "", "container_edit"),
        ("--array=1-10%1", "", "array_chain"),
        ("--array=1-10%1", "train --part $SLURM_ARRAY_TASK_ID", "array_in_turn"),
        ("--array=1-20%10", "", "array"),
        pytest.param("-N1", "true\n" * 900_000, "too_large", id="large"),
        ("--test-only", "", "submits_nothing"),
        ("--signal=SOON", "", "bad_signal"),
        ("-J my job", "", "not_an_option"),
        ("-J 'job", "", "unmatched_quote"),
        ("-t", "", "missing_value"),
        ("-N1", "trap 'sbatch \"$0\"' USR1", "resubmits"),
        ("-N1", "[ -f done ] || sbatch \\\n  -d afterany:$SLURM_JOB_ID scripts/job.sh", "resubmits"),
    ],
)
def test_what_cannot_be_supervised_is_refused_by_name(options: str, body: str, code: str) -> None:
    with pytest.raises(ConfigError) as refused:
        recipe(options, body)
    assert [code_of(problem.what) for problem in refused.value.problems] == [f"sbatch.{code}"]


@pytest.mark.parametrize(
    ("options", "body", "codes"),
    [
        ("-M here --parsable", '# sbatch job.sh\necho "usage: sbatch $0 CONFIG"', []),
        ("-N1", 'if [ -z "${SLURM_JOB_ID:-}" ]; then\n  exec sbatch "$0"\nfi', []),
        ("--requeue", "", ["requeue"]),
        ("-N1", "trap 'scontrol requeue $SLURM_JOB_ID' USR1", ["requeue"]),
        ("--requeue", 'srun train --save "ckpt/$SLURM_JOB_ID"', ["requeue", "job_id_path"]),
        ("--requeue", "srun train --rdzv_id $SLURM_JOB_ID > logs/run-${SLURM_JOB_ID}.log", ["requeue"]),
        ("-N1", "srun train \\\n  || scancel $SLURM_JOB_ID", ["cancels_itself"]),
        ("-N1", 'srun train || { echo failed; scancel "${SLURM_JOBID}"; }', ["cancels_itself"]),
        ("-N1", "srun train || scancel $SLURM_JOB_ID.0; scancel $other", []),
        ("-N2", 'ssh "$host" python train.py &', ["ssh"]),
        ("--environment=torch", "python train.py", ["container_step"]),
        ("-N1", "sbatch evaluate.sh", ["submits_jobs"]),
        ("-N1", "set -e\n#SBATCH -t 5", ["ignored_directives"]),
        ("-o missing/%j.out", "", ["no_output_folder"]),
    ],
)
def test_changes_of_meaning_are_told(options: str, body: str, codes: list[str]) -> None:
    told = [code_of(text.args["what"]) for text in recipe(options, body).warnings]  # type: ignore[attr-defined]
    assert told == [f"sbatch.{code}" for code in codes]


def test_the_refusal_of_a_container_shows_the_edit() -> None:
    with pytest.raises(
        ConfigError, match=r"srun --container-image=a\.sqsh '--container-mounts=/a b:/c' --no-cont"
    ):
        recipe("--container-image a.sqsh --container-mounts='/a b:/c' --no-container-mount-home")


def test_the_site_decides_how_large_a_script_may_be() -> None:
    def site(_command: Sequence[str]) -> Answer:
        return Answer(code=0, out="SchedulerParameters = bf_window=1,max_script_size=100\n", err="")

    Path("job.sh").write_text("#!/bin/bash\n".ljust(100, "#"))
    from_script(Path("job.sh"), environment={}, ask=site)
    Path("job.sh").write_text("#!/bin/bash\n".ljust(101, "#"))
    with pytest.raises(ConfigError, match="100 bytes"):
        from_script(Path("job.sh"), environment={}, ask=site)


def test_the_stored_script_holds_no_secret(tmp_path: Path) -> None:
    made = recipe("-J 'my job' --export=ALL,WANDB_API_KEY=0123456789abcdef,B=1", f"export HF_TOKEN={TOKEN}")
    run = RunDir(path=tmp_path / "run")
    run.path.mkdir()
    made.store(run)
    assert made.secrets == {"HF_TOKEN": TOKEN, "WANDB_API_KEY": "0123456789abcdef"}
    stored = b"".join(path.read_bytes() for path in run.path.rglob("*") if path.is_file())
    assert not any(secret.encode() in stored for secret in made.secrets.values())
    assert reveal(read_script(run), made.secrets) == Path("job.sh").read_text()
    assert (read_submission(run), job_name(run)) == (made.submission, "my job")


def test_secrets_are_recovered_from_an_edited_file_under_their_stored_names() -> None:
    text = f'#!/bin/sh\nexport HF_TOKEN="{TOKEN}"\nexport WANDB_API_KEY=0123456789abcdef\n'
    concealed, secrets = conceal_script(text, {"HF_TOKEN": "the caller has another one"})
    assert secrets["HF_TOKEN_2"] == TOKEN
    edited = text.replace("0123456789abcdef", "$KEY") + "echo more\n"
    assert recover_secrets(concealed, edited) == {"HF_TOKEN_2": TOKEN}


def script(text: str) -> ScriptRecipe:
    Path("job.sh").write_text(text)
    return from_script(Path("job.sh"), environment={}, ask=slurm)


@pytest.mark.parametrize(
    "text",
    [
        "#!/bin/bash\ntouch ran\nif true; then\nsrun train\n",
        "#!/bin/bash -l\ncd . || exit\n[ -d . ] || { exit 1; }\nexec >log\nsrun train 'a\n",
        "#!/usr/bin/env bash\nif true; then\n  exit 0\nsrun train\n",
        "#!/usr/bin/env -S bash -e\nshopt -s extglob\nls !(a)\ndone\nexit 0\n",
        f"#!/bin/sh\n$(touch ran)\nsrun train --token {TOKEN} )",
    ],
)
def test_a_script_that_its_shell_cannot_parse_is_refused_and_never_run(text: str) -> None:
    with pytest.raises(ConfigError, match=r"syntax.*\d") as refusal:
        script(text)
    assert TOKEN not in str(refusal.value)
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    ("text", "warned"),
    [
        ("#!/bin/bash\nshopt -s extglob\nls !(a)\ncase a in +(a)) ;; esac\n", False),
        ("#!/bin/bash\nsource options.sh\nls !(a)\n", True),
        ("#!/bin/bash\nsrun train\nexit\n__DATA__\nit's (not shell\n", True),
        ("#!/bin/bash\nif srun train; then\n  exit 0\nelse\n  exit 1\nfi\nnotes (a\n", True),
        ("#!/bin/sh\nexec srun python -x \\\n  $0\nprint(1)\n", True),
        ("#!/bin/bash\ncat > c.yaml <<EOF\na: 1\n  EOF\nsrun train\n", True),
        ("#!/bin/sh\nalias end=fi\nif true; then true; end\n", True),
        ("#!/usr/bin/env python3\nopen('ran', 'w')\n", False),
        ("#!/only/on/nodes/bash\nif\n", False),
    ],
)
def test_a_script_that_may_run_well_is_accepted(text: str, warned: bool) -> None:
    assert any("syntax" in line for line in script(text).warnings) == warned
    assert not Path("ran").exists()
