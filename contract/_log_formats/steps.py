"""Step numbers and tqdm bars in any program's output. The exact lines of known programs are in `_programs`."""

import re

STEP = (
    r"(?<![a-z_])(?:(?:global|train|training|current|optimizer|update)[_ ]?)?(?:step|iteration|iter|itr)"
    r"""(?:(?P<plural>s)|['"])?(?:[=:/\s\[(]|：){1,12}(?P<step>\d{1,12})(?!\d{0,2}%)"""
)
_COUNT = r"\d{1,12}(?:\.\d{1,3})?[kMG]?"
BAR_COUNTS = rf"(?P<done>{_COUNT})/(?P<total>{_COUNT}) \[(?P<elapsed>\d{{1,6}}(?::\d\d){{1,2}})"
BAR = (
    BAR_COUNTS + r"<[\d:?]{1,12}, {1,8}(?:\?|(?P<speed>\d{1,12})[\d.]{0,12}[kM]?)"
    r"(?P<rate>[^,\]]{1,24})(?P<postfix>[^\]]{0,600})"
)
_STEP = re.compile(STEP, re.IGNORECASE)


def current_step(line: str) -> int | None:
    """The step of a line that has a loss. `steps` may be a total; a name like `cur_step` is the second choice."""
    found = (item for text in (line, line.replace("_", " ")) for item in _STEP.finditer(text))
    return next((int(item["step"]) for item in found if not item["plural"]), None)
