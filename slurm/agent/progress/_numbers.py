"""Loss and gradient norm in a line of output, whatever its format."""

import re
from dataclasses import dataclass

from slurm.agent.progress.bars import NUMBER
from slurm.agent.progress.log_lines import _ESCAPE

_VALUE = rf"""['"]?\s{{0,4}}[=:\s]\s{{0,12}}['"]?(?:tensor\(|Array\()?({NUMBER})(?:inity)?(?![a-z_])"""
_LOSS = re.compile(rf"(?:(?<![\w/.-])(?:train(?:ing)?[_/])?loss|损失){_VALUE}", re.IGNORECASE | re.ASCII)
_NORM = re.compile(rf"(?<![\w-])(?:grad(?:ient)?[_ -]?norm|gnorm){_VALUE}", re.IGNORECASE)
_STEP = re.compile(r"""(?<![a-z])(?:step|iter(?:ation)?)['"]?[=:\s\[]{1,12}(\d{1,12})""", re.IGNORECASE)
_NOT_TRAINING = re.compile(r"(?<![a-z])(?:e?val|test|best|min|dev)|验证", re.IGNORECASE)


@dataclass(frozen=True)
class Numbers:
    step: int | None = None
    loss: float | None = None
    norm: float | None = None


def numbers_in(line: str) -> Numbers | None:
    """None if it has neither. A loss after a word such as `eval` or `best` is not the training loss."""
    lower = line.lower()
    if "loss" not in lower and "norm" not in lower and "损失" not in line:
        return None
    line = _ESCAPE.sub("", line).replace("：", ":").replace("\xa0", " ")
    loss, norm, step = _LOSS.search(line), _NORM.search(line), _STEP.search(line)
    if loss and _NOT_TRAINING.search(line, 0, loss.start()):
        loss = None
    if not loss and not norm:
        return None
    return Numbers(
        int(step[1]) if step else None, float(loss[1]) if loss else None, float(norm[1]) if norm else None
    )
