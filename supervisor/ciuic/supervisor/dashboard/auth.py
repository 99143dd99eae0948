"""Dashboard access control: anyone with the token, and nobody else.

The browser keeps a value made from the token, never the token itself; both are compared in constant time.
"""

import contextlib
import hmac
import secrets
from collections.abc import MutableMapping
from dataclasses import dataclass, field

from ciuic.formats import privacy
from ciuic.formats.layout import Root
from ciuic.messages import Message
from ciuic.system import files

TOKEN = "CIUIC_PAGE_TOKEN"  # noqa: S105 - the variable's name
_LEAST = 16


@dataclass(frozen=True, kw_only=True)
class Place:
    """Where the page is served. `source`: where a visitor finds the token, for the log."""

    host: str
    port: int
    token: str = field(repr=False)
    source: str = TOKEN

    @property
    def url(self) -> str:
        return (
            f"http://[{self.host}]:{self.port}/" if ":" in self.host else f"http://{self.host}:{self.port}/"
        )


def page_place(host: str, port: int, environment: MutableMapping[str, str], root: Root) -> Place | None:
    """Where, None for a port of 0. The token is taken out of the environment: no child of ours inherits it.

    Raises:
        ValueError: the token is too short to be one.
    """
    token, source = environment.pop(TOKEN, "").strip(), TOKEN
    if not port:
        return None
    if not token:
        token, source = _own_token(root)
    if len(token) < _LEAST:
        raise ValueError(Message("command.short_token", name=source, count=len(token), minimum=_LEAST))
    return Place(host=host, port=port, token=token, source=source)


def _own_token(root: Root) -> tuple[str, str]:
    """The stored one and its file. Where none can be kept secret, as on a full disk, one for this process."""
    new = secrets.token_hex(16)
    with contextlib.suppress(OSError):
        path = privacy.make_supervisor_dir(root).path / "page-token"
        if not path.exists():
            files.create_file(path, f"{new}\n".encode(), mode=0o600)
        if not path.stat().st_mode & 0o077:
            return path.read_text(errors="replace").strip(), str(path)
    return new, Message("daemon.token_not_kept", name=TOKEN)


class Authenticator:
    """Exchanges the token for a cookie, and checks the cookies of requests. Compares in constant time."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._name = f"ciuic_page_{place.port}"  # cookies do not tell ports apart
        self._value = hmac.new(place.token.encode(), b"ciuic page", "sha256").hexdigest()

    def cookie_for(self, token: str) -> str | None:
        """The header that lets this browser in from now on; None for a wrong token.

        Without a path, so that it holds for wherever a proxy has put us. Lax, not Strict: the link comes from a chat.
        """
        if not _same(token, self._place.token):
            return None
        return f"{self._name}={self._value}; HttpOnly; SameSite=Lax; Max-Age=2592000"

    def opens(self, cookies: str) -> bool:
        """Whether a request with this header is answered. Other pages of the host may have set any cookies."""
        pairs = (cookie.strip().partition("=") for cookie in cookies.split(";"))
        return any(name == self._name and _same(value, self._value) for name, _, value in pairs)


def _same(one: str, other: str) -> bool:
    """Compared in constant time, lengths too."""
    return hmac.compare_digest(
        hmac.digest(b"length", one.encode(errors="replace"), "sha256"),
        hmac.digest(b"length", other.encode(errors="replace"), "sha256"),
    )
