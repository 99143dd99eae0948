"""What `check` and `submit` say about `job.min_nodes`."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from ciuic.config import RunConfig
from ciuic.config.job_sizes.choice import Rejected, Shape, rejections
from ciuic.messages import Message
from ciuic.messages.compose import aside, ranges
from ciuic.system.errors import located, warning


def shape_lines(config: RunConfig, found: Sequence[Shape | Rejected]) -> Iterator[str]:
    """The possible sizes by micro-batch, then the largest ones that are not possible."""
    shapes = [item for item in found if isinstance(item, Shape)]
    for (micro, checked), group in groupby(shapes, lambda item: (item.micro_batch, item.checked)):
        sizes = ", ".join(reversed(ranges(item.nodes for item in group)))
        line = Message("shapes.possible", sizes=sizes, total=config.job.nodes, micro=micro)
        yield aside(line, "" if checked else Message("shapes.unchecked"))
    if shapes and (why := rejections(found)):
        yield Message("shapes.impossible", why=why)


def shape_warnings(config: RunConfig, found: Sequence[Shape | Rejected]) -> Iterator[str]:
    """That the setting can never take effect."""
    if config.job.min_nodes and not any(isinstance(item, Shape) for item in found):
        why = rejections(found) or Message("shapes.equals_nodes")
        yield warning(located("job.min_nodes", Message("shapes.none", why=why)))
