"""The dashboard as the daemon runs it: publisher and HTTP server."""

from collections.abc import Callable, Sequence

from contract.layout import Root
from contract.messages import Message
from supervisor.dashboard.auth import Door, Place
from supervisor.dashboard.publisher import Painter
from supervisor.dashboard.server import Server
from supervisor.view.snapshot import RunSeen


class Page:
    """Serving from now on.

    Raises:
        OSError: the port is taken, or the address is not this machine's.
    """

    def __init__(
        self,
        place: Place,
        root: Root,
        runs: Callable[[], Sequence[RunSeen]],
        say: Callable[[str], None],
    ) -> None:
        self._place = place
        self._painter = Painter(root, runs, say)
        try:
            self._server = Server(place, Door(place), self._painter)
        except OSError:
            self._painter.close()
            raise
        self._server.start()

    @property
    def address(self) -> str:
        """For the log: where, and where the token is."""
        return Message("daemon.page_source", url=self._place.url, source=self._place.source)

    def ticked(self) -> None:
        """The supervisor has ended a round."""
        self._painter.ticked()

    def close(self) -> None:
        self._server.close()
        self._painter.close()
