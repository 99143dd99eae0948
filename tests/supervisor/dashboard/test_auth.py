"""Who may look, and what a request can reach: over HTTP, as anybody on the network would try it."""

import gzip
import json
import os
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.formats.layout import Root
from ciuic.supervisor.dashboard.auth import Authenticator, Place, page_place
from tests.ports import free_port
from tests.supervisor.dashboard.scenes import TOKEN, ask, look_at, page_of
from tests.supervisor.runs import bare_run


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    root = Root(path=tmp_path_factory.mktemp("runs"))
    bare_run(root)
    return root


@pytest.fixture(scope="module")
def port(place):
    with page_of(place, lambda: [look_at("t-1")]) as (_, number):
        yield number


def test_a_token_from_the_environment_must_be_one_and_is_not_stored(root) -> None:
    assert page_place("0.0.0.0", 0, {}, root) is None
    with pytest.raises(ValueError, match="5 characters"):
        page_place("127.0.0.1", 80, {"CIUIC_PAGE_TOKEN": "short"}, root)
    environment = {"CIUIC_PAGE_TOKEN": TOKEN, "HOME": "/h"}
    place = page_place("0.0.0.0", 80, environment, root)
    assert TOKEN not in repr(place)
    assert environment == {"HOME": "/h"}, "no child of ours inherits it"
    assert not list(root.path.rglob("page-token"))


def test_concurrent_and_later_starts_share_one_private_token(root) -> None:
    with ThreadPoolExecutor(8) as pool:
        (token,) = set(pool.map(lambda _: page_place("127.0.0.1", 80, {}, root).token, range(16)))
    (path,) = root.path.rglob("*page-token*")
    assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == (f"{token}\n", 0o600)
    path.chmod(0o644)
    exposed = page_place("127.0.0.1", 80, {}, root)
    assert exposed.token != token
    assert "set CIUIC_PAGE_TOKEN" in exposed.source


def test_the_link_goes_to_a_terminal_or_a_program_and_never_to_a_log(root, tmp_path) -> None:
    port, log = free_port(), tmp_path / "log"
    arguments = ("supervise", "--once", "--root", root.path, "--page-port", port)
    command = [sys.executable, "-P", "-m", "ciuic", *map(str, arguments)]
    piped = subprocess.run(command, capture_output=True, text=True, check=True)
    (path,) = root.path.rglob("page-token")
    token = path.read_text().strip()
    assert str(path) in piped.stderr
    assert (piped.stdout, token in piped.stderr) == (f"http://127.0.0.1:{port}/?token={token}\n", False)
    assert token not in subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    screen, terminal = os.openpty()
    subprocess.run([*command, "--log", log], stdout=terminal, stderr=terminal, check=True)
    assert os.read(screen, 1000).decode().strip() == f"http://127.0.0.1:{port}/?token={token}"
    os.close(screen)
    os.close(terminal)
    assert token not in log.read_text()
    assert stat.S_IMODE(log.stat().st_mode) == 0o600


def test_the_link_lets_in_once_and_for_all_and_a_wrong_one_does_not(port) -> None:
    for path in ("/", "/picture", "/events?since=", "/static/app.js", "/static/words.json"):
        status, headers, body = ask(port, path, Cookie="")
        assert status == 403
        assert b"t-1" not in body
        assert "Set-Cookie" not in headers
    for wrong in ("", "x", TOKEN[:-1], TOKEN + "0", "%00", "%ff", "%C3%A9"):
        status, headers, _ = ask(port, f"/?token={wrong}", Cookie="")
        assert (status, "Set-Cookie" in headers) == (403, False)
    status, headers, _ = ask(port, f"/?token={TOKEN}")
    assert (status, headers["Location"]) == (303, "./"), "under whatever prefix"
    assert TOKEN not in headers["Set-Cookie"], "the browser keeps what was made from it"
    assert "HttpOnly" in headers["Set-Cookie"]
    assert "SameSite" in headers["Set-Cookie"]
    cookie = headers["Set-Cookie"].partition(";")[0]
    assert ask(port, "/picture", Cookie=cookie)[0] == 200
    assert ask(port, "/picture", Cookie=cookie, Host="portal.example")[0] == 200
    assert ask(port, "/picture", Cookie=cookie[:-1])[0] == 403
    assert ask(port, "/picture", Cookie=cookie.partition("=")[0] + '="\\')[0] == 403


def test_a_cookie_is_of_one_token_and_one_port() -> None:
    place = Place(host="127.0.0.1", port=80, token=TOKEN)
    cookie = Authenticator(place).cookie_for(TOKEN).partition(";")[0]
    assert Authenticator(place).opens(cookie)
    assert not Authenticator(Place(host="127.0.0.1", port=81, token=TOKEN)).opens(cookie)
    assert not Authenticator(Place(host="127.0.0.1", port=80, token=TOKEN[::-1])).opens(cookie)


@pytest.mark.parametrize(
    "path",
    [
        "/static/../../../../etc/passwd",
        "/..%2f..%2fetc%2fpasswd",
        "/static/%2e%2e/door.py",
        "/door.py",
        "/static/__init__.py",
        "//etc/passwd",
        "/picture/..",
        "/t-1/journal.jsonl",
    ],
)
def test_no_path_leads_to_a_file_of_the_disk(port, path) -> None:
    assert ask(port, path)[0] == 404


@pytest.mark.parametrize("name", ["..", "../t-1", "t-1/../t-1", "%00", "no-such", "t-1%0d%0aX:%20y", "<b>"])
def test_a_run_is_one_of_the_runs(port, name) -> None:
    status, headers, body = ask(port, f"/picture?run={name}")
    assert (status, body) == (404, b"no such run\n")
    assert "X" not in headers
    assert ask(port, f"/events?run={name}")[0] == 404


def test_it_can_only_be_read(port) -> None:
    for method in ("POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE"):
        assert ask(port, "/", method)[0] == 501
    status, headers, body = ask(port, "/", "HEAD")
    assert (status, body) == (200, b"")
    policy = headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert headers["Referrer-Policy"] == "no-referrer"


def test_under_any_prefix_whether_the_proxy_strips_it_or_not(port) -> None:
    for prefix in ("", "/node/host/8420", "/a/b"):
        status, _, index = ask(port, f"{prefix}/")
        assert status == 200
        assert b'"/' not in index, "no address of its own begins at the root"
        assert ask(port, f"{prefix}/static/app.js")[0] == 200
        status, headers, body = ask(port, f"{prefix}/picture?run=t-1", **{"Accept-Encoding": "gzip"})
        assert (status, headers["Content-Encoding"]) == (200, "gzip")
        found = json.loads(gzip.decompress(body))
        assert found["picture"]["head"]["run"] == "t-1"
        assert json.loads(ask(port, f"{prefix}/picture?run=t-1")[2])["picture"]["head"]


def test_a_browser_keeps_no_file_that_an_upgrade_could_change(port) -> None:
    assert ask(port, "/static/app.js")[1]["Cache-Control"] == "no-store"
