"""How srun, torchrun and DeepSpeed's launcher report a failed process."""

import re
import signal

# By the lower-case description that launchers and shells print.
SIGNALS = {str(signal.strsignal(number)).lower(): int(number) for number in signal.Signals}
_SIGNAL = "|".join(map(re.escape, sorted(SIGNALS, key=len, reverse=True)))
_CODE = r"(?P<code>-?\d{1,10})"

SRUN_TASK = r"srun: error: (?P<node>[\w.,\[\]-]+): tasks? (?P<task>(?P<first_task>\d{1,9})[\d,-]*): "
SRUN_EXIT = rf"{SRUN_TASK}(?:Exited with exit code {_CODE}|(?P<signal>(?ai:{_SIGNAL})))"
SRUN_OOM = rf"{SRUN_TASK}Out Of Memory"
DEEPSPEED_EXIT = rf"exits with return code = {_CODE}"
TORCHRUN_FAILED = rf"failed \(exitcode: {_CODE}\) local_rank: (?P<local>\d+)(?: \(pid: (?P<pid>\d{{1,9}})\))?"
# The table that torchrun prints last.
TORCHRUN_ROOT_CAUSE = "Root Cause"
TORCHRUN_RANK = r"\brank +: *(?P<rank>\d{1,9}) \(local_rank: *(?P<local>\d{1,9})\)"
TORCHRUN_EXIT = rf"\bexitcode +: {_CODE} \(pid(?:: (?P<pid>\d{{1,9}})\))?"

# What the failure catalogue writes in place of these patterns.
BY_NAME = {
    "@srun-exit": SRUN_EXIT,
    "@srun-oom": SRUN_OOM,
    "@deepspeed-exit": DEEPSPEED_EXIT,
    "@torchrun-failed": TORCHRUN_FAILED,
    "@torchrun-exit": TORCHRUN_EXIT,
}
