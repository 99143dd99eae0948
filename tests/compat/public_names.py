"""Lists the public names of a source tree with their parameters: `python -P tests/compat/public_names.py TREE FILE`.

`tests/data/released/names-0.1.0.txt` is its output for commit 7a8e1b5. `=` marks a parameter with a default.
"""

import ast
import importlib
import inspect
import sys
from pathlib import Path

PACKAGES = ("contract", "slurm", "supervisor", "trainer")
RELEASED = Path(__file__).parents[1] / "data/released"


def released(package):
    found = {}
    for line in (RELEASED / "names-0.1.0.txt").read_text().splitlines():
        if not line.startswith(" "):
            names = found[line] = []
        else:
            names.append(line.split())
    return {module: names for module, names in found.items() if module.split(".")[0] == package}


def parameters(value):
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return []
    return [
        "*" * (item.kind is item.KEYWORD_ONLY) + item.name + "=" * (item.default is not item.empty)
        for item in found
        if item.kind not in (item.VAR_POSITIONAL, item.VAR_KEYWORD)
    ]


def definitions(body):
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                yield from (
                    (name.id, node) for name in getattr(target, "elts", [target]) if hasattr(name, "id")
                )


def names(owner, body, prefix=""):
    for name, node in definitions(body):
        if not name.startswith("_") and hasattr(owner, name):
            value = getattr(owner, name)
            described = hasattr(node, "name") and not hasattr(value, "__members__")
            yield " ".join([prefix + name, *(parameters(value) if described else [])])
            if isinstance(node, ast.ClassDef):
                members = [member for member in node.body if not isinstance(member, ast.AnnAssign)]
                yield from names(value, members, f"{prefix}{name}.")


if __name__ == "__main__":
    tree = Path(sys.argv[1])
    sys.path.insert(0, str(tree))
    lines = []
    for path in [tree / "ciuic.py", *sorted(path for top in PACKAGES for path in (tree / top).rglob("*.py"))]:
        module = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
        if path.stem != "__main__" or "__name__" in path.read_text():
            found = names(importlib.import_module(module), ast.parse(path.read_text()).body)
            lines += [module, *(f"  {line}" for line in found)]
    Path(sys.argv[2]).write_text("\n".join(lines) + "\n")
