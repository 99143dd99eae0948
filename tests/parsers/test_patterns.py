"""Regular expressions must mean the same in every supported Python."""

import ast
import re
from pathlib import Path

import pytest

from tests.sources import ROOTS

ROOT = Path(__file__).resolve().parents[2]
_POSSESSIVE = re.compile(r"(?:[*+?]|\{[\d,]+\})\+")
_TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(\?>|[()]", re.DOTALL)


def repeats_a_plain_group_possessively(pattern):
    opened = []
    for token in _TOKEN.finditer(pattern):
        if token[0].startswith("("):
            opened.append(token[0])
        elif token[0] == ")":
            atomic = bool(opened) and opened.pop() == "(?>"
            if not atomic and _POSSESSIVE.match(pattern, token.end()):
                return True
    return False


def strings_in(path):
    text = path.read_text()
    if not re.search(rf"\){_POSSESSIVE.pattern}", text):
        return []
    if path.suffix == ".toml":
        return text.splitlines()
    return [str(node.value) for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]


@pytest.mark.parametrize(
    ("pattern", "found"),
    [("(?:ab)*+", True), ("(?>(a|b){1,9}+)", True), ("(?>a[(](b))++", False), (r"(a)+\)++[)]*+", False)],
)
def test_possessive_groups_are_found(pattern, found):
    assert repeats_a_plain_group_possessively(pattern) is found


def test_only_atomic_groups_are_repeated_possessively():
    """Before Python 3.11.5, `(?:ab)*+` keeps the input of its failed last round (gh-100061). `(?>ab)*+` does not."""
    paths = [path for name in ROOTS for kind in ("py", "toml") for path in ROOT.glob(f"{name}/**/*.{kind}")]
    assert len(paths) > len(ROOTS)
    wrong = [path for path in paths if any(map(repeats_a_plain_group_possessively, strings_in(path)))]
    assert wrong == []
