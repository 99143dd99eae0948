"""Step numbers and tqdm bars in any program's output. Known programs' lines: `ciuic_hook.shared.programs`."""

import re

_NO_RATE = r"(?<![^a-z]s/)(?<!ms/)(?<!sec/)(?<!time/)(?<!tokens/)(?<!per )"
STEP = (
    rf"(?<![a-z_]){_NO_RATE}(?:(?:global|train|training|current|optimizer|update)[_ ]?)?"
    r"""(?:step|iteration|iter|itr)(?:(?P<plural>s)|['"])?(?:[=:/\s\[(]|：){1,12}"""
    r"(?P<step>\d{1,12})(?![\d%]|\.0{0,9}[1-9])"
)
_COUNT = r"\d{1,12}(?:\.\d{1,3})?[kMG]?"
BAR_COUNTS = rf"(?P<done>{_COUNT})/(?P<total>{_COUNT}) \[(?P<elapsed>\d{{1,6}}(?::\d\d){{1,2}})"
BAR = (
    BAR_COUNTS + r"<[\d:?]{1,12}, {1,8}(?:\?|(?P<speed>\d{1,12})[\d.]{0,12}[kM]?)"
    r"(?P<rate>[^,\]]{1,24})(?P<postfix>[^\]]{0,600})"
)
_STEP = re.compile(STEP, re.IGNORECASE)
_PREFIX_END = re.compile(r"(?<!max)_(?=step|iter)", re.IGNORECASE)


def current_step(line: str) -> int | None:
    """The step of a line that has a loss. There, a name like `cur_step` counts too; `steps` may be a total."""
    found = _STEP.finditer(_PREFIX_END.sub(" ", line))
    return next((int(item["step"]) for item in found if not item["plural"]), None)
