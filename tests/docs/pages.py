"""The manual's pages and their code blocks."""

import re
from functools import cache
from pathlib import Path

import typer

from ciuic.cli.main import application

ROOT = Path(__file__).resolve().parents[2]
GUIDES = ["README.md", *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("docs/en/**/*.md"))]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
}
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def blocks(page, language=""):
    """The page's code blocks in one language; shell blocks name none."""
    return [body for kind, body in BLOCK.findall(PAGES[page]) if kind == language]


def block(page, containing, language=""):
    [found] = [body for body in blocks(page, language) if containing in body]
    return found


@cache
def command_line():
    return typer.main.get_command(application())
