"""Which test runs each `ciuic` command of the manual. The patterns match what follows `ciuic `."""

import re

from tests.docs.pages import GUIDES, block, blocks

# On a stored run, in test_examples.py.
CHEAP = (
    r"--version|(status|explain)(?! tiny)|logs|report|replay|checkpoints|diagnose|tune$"
    r"|rm --ended --dry-run|check (configs/tiny(?!.*hf_config)|job.toml)|(submit|run) .*--dry-run"
)
SLOW = r"simulate|bench read|trainer fit"
# With real jobs, in test_walkthroughs.py and test_tutorial.py.
WALKTHROUGHS = {
    "tutorial": "".join(blocks("docs/en/tutorial.md")),
    "existing job": block("README.md", "ciuic run"),
    "local job": block("docs/en/warm-restart.md", "ciuic run"),
    "fine-tuning": block("README.md", "prepare-data"),
    "slurm": block("README.md", "tiny-slurm")
    .replace("make submit CONFIG=", "ciuic submit --follow ")
    .replace(" FOLLOW=1", ""),
    "recipe": block("docs/en/report-progress.md", "job.toml"),
    "init": block("docs/en/install.md", "ciuic init"),
    "pre-training": block("docs/en/pre-training.md", "ciuic submit"),
    "dashboard": blocks("docs/en/dashboard.md")[0],
    "profile": block("docs/en/speed-and-memory.md", "ciuic profile"),
    "live commands": block("docs/en/manage-runs.md", "ciuic set")
    + block("docs/en/handle-hangs.md", "ciuic dump"),
    "reshard": block("docs/en/manage-checkpoints.md", "ciuic resume"),
    "published model": block("docs/en/published-models.md", "hf_config"),
}
NOT_RUN = {
    r"demo|doctor$|service install|supervise --metrics-port|\w+ --follow --id": "other tests run it, with their own options",
    r"trainer build-ops": "changes the installation",
    r"submit (--set \S+ |--follow )?job.sbatch|run (--nodes|--set|--follow -- python score)|(doctor --config|submit) CONFIG": "needs the reader's job",
    r"trainer prepare-data data/(web|ads|books|code|split)": "needs the reader's data",
    r".*r1-(distill-)?qwen-7b|export RUN --out my-model": "needs a 7B model and eight GPUs",
    r"resume RUN --set run.epochs": "needs a long fine-tuning run",
    r"supervise .*--page-host 0.0.0.0": "listens beyond localhost",
}


def commands(pattern=""):
    """The manual's commands that match."""
    lines = {line for page in GUIDES for body in blocks(page) for line in body.splitlines()}
    found = sorted(line for line in lines if re.match(f"ciuic ({pattern})", line))
    assert found, pattern
    return found
