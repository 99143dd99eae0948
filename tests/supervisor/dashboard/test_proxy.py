"""The page behind a real nginx, under a path, in a real Chromium: with the lines that the documents tell people to write."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.ports import free_port
from tests.supervisor.dashboard.scenes import PATIENCE, TOKEN, ask, look_at, page_of
from tests.supervisor.runs import bare_run
from tests.waiting import wait_for

DOCUMENTS = Path(__file__).resolve().parents[3] / "docs"
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
CONFIG = """
daemon off;
master_process off;
pid {folder}/pid;
error_log {folder}/error.log;
events {{}}
http {{
  access_log {folder}/access.log;
  {places}
  gzip on;
  gzip_types *;
  server {{
    listen 127.0.0.1:{port};
    {given}
    location /kept/ {{ proxy_pass http://127.0.0.1:{page}; proxy_set_header Host $host; }}
  }}
}}
"""
KINDS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
pytestmark = pytest.mark.skipif(not NGINX, reason="nginx is not installed (Debian's package nginx-light)")


def lines_of(language: str) -> str:
    text = (DOCUMENTS / language / "dashboard.md").read_text(encoding="utf-8")
    return re.search(r"```nginx\n(.*?)```", text, re.DOTALL)[1]


@pytest.fixture
def nginx(tmp_path, processes):
    """Starts it in front of a page's port; gives its own."""

    def start(page: int) -> int:
        port, folder = free_port(), tmp_path / "nginx"
        folder.mkdir()
        config = CONFIG.format(
            folder=folder,
            places=" ".join(f"{kind}_temp_path {folder}/{kind};" for kind in KINDS),
            port=port,
            page=page,
            given=lines_of("en").replace(":8420", f":{page}"),
        )
        (folder / "nginx.conf").write_text(config)
        processes.start([NGINX, "-c", str(folder / "nginx.conf"), "-e", str(folder / "error.log")])
        wait_for(lambda: answers(port))
        return port

    return start


def answers(port: int) -> bool:
    try:
        ask(port, "/")
    except OSError:
        return False
    return True


def test_both_languages_give_the_same_lines() -> None:
    assert re.sub("#.*", "", lines_of("en")) == re.sub("#.*", "", lines_of("zh"))


def test_the_page_is_followed_under_a_path_and_goes_on_when_the_supervisor_is_back(
    root, browser, nginx
) -> None:
    bare_run(root, "r-1")
    seen = [look_at("r-1")]
    with page_of(root, lambda: seen) as (page, port):
        front = nginx(port)
        context = browser.new_context(locale="en-US")
        context.set_default_timeout(PATIENCE)
        view = context.new_page()
        view.goto(f"http://127.0.0.1:{front}/ciuic/")
        assert "requires a token" in view.locator("body").inner_text()
        view.goto(f"http://127.0.0.1:{front}/ciuic?token={TOKEN}#/r-1")
        view.locator("text=100 / 10,000").first.wait_for()
        assert view.url == f"http://127.0.0.1:{front}/ciuic/#/r-1", "the token does not stay in the address"
        view.evaluate("window.mark = 'not reloaded'")
        seen[0] = look_at("r-1", step=2345)
        page.ticked()
        view.locator("text=2,345 / 10,000").first.wait_for()
    view.locator("body[data-status=gone]").wait_for()
    seen[0] = look_at("r-1", step=3456)
    with page_of(root, lambda: seen, port=port):
        view.locator("text=3,456 / 10,000").first.wait_for()
        view.locator("body[data-status=live]").wait_for()
        assert view.evaluate("window.mark") == "not reloaded"
        # The other way to write it: the prefix stays in the path, and the visitor's name in Host.
        view.goto(f"http://127.0.0.1:{front}/kept/?token={TOKEN}#/r-1")
        view.locator("text=3,456 / 10,000").first.wait_for()
        view.locator("body[data-status=live]").wait_for()
        assert ask(front, "/ciuic/picture?run=r-1", Cookie="")[0] == 403, (
            "who has no token sees nothing here either"
        )
    context.close()
