"""What is known of training programs: their log lines, checkpoints, resume options, signals and exit codes."""

from __future__ import annotations

from typing import NamedTuple

NUMBER = r"[-+]?(?:(?:\d{1,20}(?:\.\d{0,30})?|\.\d{1,30})(?:[eE][-+]?\d{1,3})?|(?i:nan|inf))"


class LogFormat(NamedTuple):
    """Regular expressions. `step` has the group `step`, and `total` if its line shows the last step.

    `total`: another line, with the group `total`. `end`: the line after a training.
    """

    step: str
    loss: str
    total: str = ""
    end: str = ""


# Also ms-swift's. Plain Trainer prints no step, so it is the loss that marks such a line.
TRAINER_LOG = LogFormat(
    step=r"""['"](?:global_step/max_steps|global_step|step|iteration)['"]: """
    r"""['"]?(?P<step>\d{1,12})(?:/(?P<total>\d{1,12}))?['",}]""",
    loss=rf"""[{{ ]['"]loss['"]: ['"]?({NUMBER})['"]?[,}}]""",
    end=r"""[{ ]['"]train_runtime['"]: """,
)
LOG_FORMATS = {
    "Megatron": LogFormat(
        step=r"\biteration {1,12}(?P<step>\d{1,12})/ {0,12}(?P<total>\d{1,12}) \|",
        loss=rf"\| (?:lm[ _-])?loss: ({NUMBER})",
    ),
    "torchtitan": LogFormat(
        step=r"(?<![a-z] )\bstep: {1,2}(?P<step>\d{1,12})  loss: ",  # not `validate step:`
        loss=rf"  loss: {{1,8}}(?!-1\.0{{4,5}}\b)({NUMBER})",  # pipeline stages without the loss print -1
        total=r"\btotal steps (?P<total>\d{1,12}) \(warmup",
    ),
    "verl": LogFormat(
        step=r"(?<![a-z] )(?<![\w/])step:(?P<step>\d{1,12}) - [\w/@.-]{1,200}:",
        loss=rf" - (?:train/loss|actor/(?:pg_)?loss):(?:np\.float\d\d\()?({NUMBER})",
        total=r"\bTotal training steps: (?P<total>\d{1,12})",
    ),
}
