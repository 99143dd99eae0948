"""New code is private: a public name was either released or is listed on the Python API page."""

import ast
import re

import pytest

from tests.compat.public_names import CHECKOUT, RELEASES, public_modules, public_names, released
from tests.docs.pages import BLOCK

ADVICE = """\
These public names are in no release and not in {page}:
  {names}
Start the name, its module or its package with an underscore. To offer it to users instead, add it to that page
in both languages: as `module.name` in backticks, or imported in an example. Do not edit tests/data/released/."""


def frozen():
    return {
        name
        for release in RELEASES
        for module, names in released(release).items()
        for name in (module, *(f"{module}.{item[0]}" for item in names))
    }


def listed(page):
    """The full names in backticks or imported by an example, and the modules and classes that hold them."""
    names = re.findall(r"`([\w.]+)(?:\([^`]*\))?`", BLOCK.sub("", page))
    for example in (body for kind, body in BLOCK.findall(page) if kind == "python"):
        for node in ast.walk(ast.parse(example)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names += [f"{getattr(node, 'module', '')}.{item.name}".lstrip(".") for item in node.names]
    return {name.rsplit(".", cut)[0] for name in names for cut in range(name.count(".") + 1)}


def defined(tree):
    """Without the members of enums, which like fields are stored values and cannot be private."""
    for module, body in public_modules(tree).items():
        yield module
        for name, node, owner in public_names(body):
            in_enum = owner and any(ast.unparse(base).endswith(("Enum", "Flag")) for base in owner.bases)
            if not (in_enum and isinstance(node, ast.Assign)):
                yield f"{module}.{name}"


@pytest.fixture(scope="module")
def new_names():
    return set(defined(CHECKOUT)) - frozen()


@pytest.mark.quick
@pytest.mark.parametrize("page", ["docs/en/python-api.md", "docs/zh/python-api.md"])
def test_every_new_public_name_is_on_the_api_page(new_names, page):
    if unlisted := sorted(new_names - listed((CHECKOUT / page).read_text(encoding="utf-8"))):
        pytest.fail(ADVICE.format(page=page, names="\n  ".join(unlisted)), pytrace=False)


def names_in(tree, files):
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    return set(defined(tree))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def a(): ...\nasync def b(): ...\ndef _c(): ...", "a b"),
        ("A = B = 1\nC, (D, *E) = 1, (2, 3)\nF: int = 1\n_G = 1", "A B C D E F"),
        (
            "class A:\n def b(self): ...\n def _c(self): ...\n D = 1\n class E:\n  F = 1",
            "A A.b A.D A.E A.E.F",
        ),
        ("class _A:\n def b(self): ...", ""),
        ("class A:\n field: int = 1\n B: ClassVar[int] = 2", "A A.B"),
        ("class A(enum.StrEnum):\n MEMBER = 'm'\n def b(self): ...", "A A.b"),
        ("import os\nfrom x import a\nfrom x import b as b\nfrom x import c\n__all__ = ['c']", "b c"),
        ("try:\n A = 1\nexcept OSError:\n B = 1\nif A:\n C = 1\nelse:\n def d(): ...", "A B C d"),
        ("if __name__ == '__main__':\n a = 1\nif TYPE_CHECKING:\n B = int", ""),
    ],
)
def test_what_counts_as_a_public_name(tmp_path, text, expected):
    names = names_in(tmp_path, {"slurm/m.py": text})
    assert names == {"slurm.m", *(f"slurm.m.{name}" for name in expected.split())}


def test_an_underscore_makes_a_module_or_a_whole_package_private(tmp_path):
    private = ["slurm/_a.py", "ciuic_hook/_runtime/__init__.py", "ciuic_hook/_runtime/b.py", "tests/c.py"]
    public = ["ciuic_hook/__init__.py", "trainer/d/__init__.py", "ciuic_e.py"]
    names = names_in(tmp_path, dict.fromkeys(private, "X = 1") | dict.fromkeys(public, ""))
    assert names == {"ciuic_hook", "trainer.d", "ciuic_e"}


def test_a_page_lists_a_name_only_in_full():
    page = "`a.b(c, d=1)`, `e` and f.g\n\n```python\nfrom h.i import j\nimport k.m\nn.o()\n```\n"
    assert listed(page) == {"a", "a.b", "e", "h", "h.i", "h.i.j", "k", "k.m"}
