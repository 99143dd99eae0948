"""Loss and gradient norm in a line of output, whatever its format."""

import math
import re
from dataclasses import dataclass

from ciuic.agent.command.progress.log_lines import ESCAPE
from ciuic.formats.log_formats.steps import current_step
from ciuic_hook.shared.programs import NUMBER

_VALUE = rf"""['"]?\s{{0,4}}[=:\s]\s{{0,12}}['"]?(?:tensor\(|Array\()?({NUMBER})(?:inity)?(?![a-z_])"""
_LOSS = re.compile(rf"(?:(?<![\w/.-])(?:train(?:ing)?[_/])?loss|损失){_VALUE}", re.IGNORECASE | re.ASCII)
_NORM = re.compile(rf"(?<![\w-])(?:grad(?:ient)?[_ -]?norm|gnorm){_VALUE}", re.IGNORECASE)
_COUNTER = re.compile(
    r"""(?<![a-z])(?:epoch|batch|update)['"]?[=:\s\[]{1,12}\d|第 ?\d|\[ {0,8}\d{1,12}/\d""", re.IGNORECASE
)
_NOT_TRAINING = re.compile(r"(?<![a-z])(?:e?val|test|best|min|dev)|验证", re.IGNORECASE)


@dataclass(frozen=True)
class Numbers:
    step: int | None = None
    loss: float | None = None
    norm: float | None = None
    counted: bool = False  # the line has a step, an epoch or the like


def numbers_in(line: str) -> Numbers | None:
    """None if it has neither. A loss after a word such as `eval` or `best` is not the training loss.

    Of several, a finite one counts: NaN in the weights would spoil them all.
    """
    lower = line.lower()
    if "loss" not in lower and "norm" not in lower and "损失" not in line:
        return None
    line = ESCAPE.sub("", line).replace("：", ":").replace("\xa0", " ")
    other = _NOT_TRAINING.search(line)
    losses = [float(item[1]) for item in _LOSS.finditer(line) if not other or item.start() < other.start()]
    norm, step = _NORM.search(line), current_step(line)
    if not losses and not norm:
        return None
    loss = next(filter(math.isfinite, losses), next(iter(losses), None))
    counted = step is not None or bool(_COUNTER.search(line))
    return Numbers(step, loss, float(norm[1]) if norm else None, counted)
