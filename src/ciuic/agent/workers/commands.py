"""Passes live settings and one-off commands from control.json to rank 0 through its progress record."""

from typing import Any

from ciuic.agent.workers.worker import Watched
from ciuic.formats.protocol.control import Control, OrderKind

_MOST_COMMANDS = 4  # the newest: all that control.json keeps do not fit the progress record


class CommandForwarder:
    """Forwards each command to rank 0 in one generation only, so that a restart does not repeat it."""

    def __init__(self) -> None:
        self._forwarded_in: dict[str, int] = {}
        self._written: tuple[int, Any] = (0, None)

    def forward(
        self, control: Control | None, first: Watched, at: tuple[int, int]
    ) -> tuple[tuple[str, ...], str]:
        """Returns the ids of the commands that were handled, and the error if writing them failed.

        `at`: attempt and generation of the workers; commands for others are ignored.
        """
        if control is None or control.at != at:
            return (), ""
        generation = at[1]
        orders = [
            {"id": order.id, "kind": order.kind, **order.args}
            for order in control.orders
            if order.kind not in {*OrderKind.looks(), OrderKind.FLUSH}
            and self._forwarded_in.setdefault(order.id, generation) == generation
        ][-_MOST_COMMANDS:]
        wanted = (generation, {"hot": dict(control.hot), "orders": orders})
        if wanted == self._written or not (orders or control.hot):
            return (), ""
        self._written = wanted
        given = tuple(order["id"] for order in orders)
        try:
            first.page.give_orders(wanted[1])
        except ValueError as error:
            return given, str(error)
        return given, ""
