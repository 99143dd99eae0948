"""The journal's event for a warning that ends nothing."""

from dataclasses import dataclass

from ciuic.formats.journal.events import Body

KEY = "warned:"  # of its alert, before the topic


@dataclass(frozen=True, kw_only=True)
class Warned(Body):
    """`topic` is `KIND` or `KIND:detail`; `label.warning_KIND` is the alert's title. An empty `reason` withdraws it.

    `lasting`: it concerns the result, so it outlasts a resume and is part of the summary.
    """

    topic: str
    reason: str
    advice: str = ""
    lasting: bool = False
