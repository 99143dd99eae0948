"""Lists the public names of a source tree with their parameters: `python -P tests/compat/public_names.py TREE FILE`.

`tests/data/released/names-RELEASE.txt` is its output for that release. `=` marks a parameter with a default, `*` a
keyword-only one, and `()` a callable without any. This module imports only the standard library.
"""

import ast
import importlib
import inspect
import sys
from operator import attrgetter
from pathlib import Path

PACKAGES = ("contract", "slurm", "supervisor", "trainer")
STANDALONE = ("ciuic_hook", "ciuic_progress")  # users' environments get these without the rest
RELEASES = {"0.1.0": "7a8e1b5", "04f725d": "04f725d", "74934fb4": "74934fb4"}  # name -> commit
WITH_HOOK = list(RELEASES)[1:]
RELEASED = Path(__file__).parents[1] / "data/released"
CHECKOUT = Path(__file__).parents[2]
NEVER_STARRED = {"contract.snapshots.client.SILENCE_S"}  # released, but not in its module's `__all__`


def released(release, package=None):
    """Module -> its names, each followed by its parameters."""
    found = {}
    for line in (RELEASED / f"names-{release}.txt").read_text().splitlines():
        if not line.startswith(" "):
            names = found[line] = []
        else:
            names.append(line.split())
    return {module: names for module, names in found.items() if package in {None, module.split(".")[0]}}


def parameters(value):
    try:
        found = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return []
    return [
        "*" * (item.kind is item.KEYWORD_ONLY) + item.name + "=" * (item.default is not item.empty)
        for item in found
        if item.kind not in (item.VAR_POSITIONAL, item.VAR_KEYWORD)
    ] or ["()"]


def accepts(now, before):
    """Whether every call that was valid is valid still."""
    now, before = ([item for item in items if item != "()"] for items in (now, before))
    old, new = ({item.strip("*="): item.endswith("=") for item in items} for items in (before, now))
    was, positional = ([item.strip("=") for item in items if item[0] != "*"] for items in (before, now))
    return (
        positional[: len(was)] == was
        and old.keys() <= new.keys()
        and all(optional or old.get(name) is False for name, optional in new.items())
    )


def broken(modules):
    """What no longer works of the result of `released`."""
    for path, names in modules.items():
        try:
            if "." in path:
                exec("from {} import {}".format(*path.rsplit(".", 1)), {})
            module = importlib.import_module(path)
        except ImportError as error:
            yield f"{path}: {error}"
            continue
        aliases = getattr(sys.modules.get("contract.compat.aliases"), "MODULES", {})
        if module is not importlib.import_module(aliases.get(path, path)):
            yield f"{path}: imported twice"
        exec(f"from {path} import *", starred := {})
        for name, *before in names:
            try:
                now = parameters(attrgetter(name)(module))
            except AttributeError:
                yield f"{path}.{name}: missing"
                continue
            if name.split(".")[0] not in starred and f"{path}.{name}" not in NEVER_STARRED:
                yield f"{path}.{name}: missing from import *"
            if before and not accepts(now, before):
                yield f"{path}.{name}: {before} became {now}"


def public_modules(tree):
    """Module -> its statements. An underscore anywhere in the path makes a module private."""
    packages = [path.parent for path in tree.glob("ciuic*/__init__.py")] + [tree / name for name in PACKAGES]
    found = {}
    for path in sorted([*tree.glob("*.py"), *(path for top in packages for path in top.rglob("*.py"))]):
        module = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
        private = any(part.startswith("_") for part in module.removesuffix(".__main__").split("."))
        if not private and (path.stem != "__main__" or "__name__" in path.read_text()):
            found[module] = ast.parse(path.read_text()).body
    return found


def bindings(body):
    """The names that a module or class defines or explicitly re-exports, each with its statement."""
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.ImportFrom):
            yield from ((item.name, node) for item in node.names if item.asname == item.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if ast.unparse(target) == "__all__":
                    yield from ((name, node) for name in ast.literal_eval(node.value))
                names = (item for item in ast.walk(target) if isinstance(item, ast.Name))
                yield from ((name.id, node) for name in names if isinstance(name.ctx, ast.Store))
        elif isinstance(node, ast.If):
            if not any(word in ast.unparse(node.test) for word in ("TYPE_CHECKING", "__name__")):
                yield from bindings(node.body)
            yield from bindings(node.orelse)
        elif isinstance(node, ast.Try | ast.ExceptHandler | ast.With):
            yield from bindings(ast.iter_child_nodes(node))


def public_names(body, owner=None, prefix=""):
    """Dotted name, statement and enclosing class. A field is left out: it is a parameter of its class."""
    seen = {"TYPE_CHECKING"}  # stands in for an import of typing
    for name, node in sorted(bindings(body), key=lambda item: not hasattr(item[1], "name")):
        field = owner and isinstance(node, ast.AnnAssign) and "ClassVar" not in ast.unparse(node.annotation)
        if not (name.startswith("_") or name in seen or field):
            seen.add(name)
            yield prefix + name, node, owner
            if isinstance(node, ast.ClassDef):
                yield from public_names(node.body, node, f"{prefix}{name}.")


def listing(tree):
    """The lines of a frozen list. The tree must be first on `sys.path`."""
    for path, body in public_modules(tree).items():
        module = importlib.import_module(path)
        yield path
        for name, node, _ in sorted(public_names(body), key=lambda item: item[0]):
            value = attrgetter(name)(module)
            described = hasattr(node, "name") and not hasattr(value, "__members__")
            yield " ".join([f"  {name}", *(parameters(value) if described else [])])


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    Path(sys.argv[2]).write_text("\n".join(listing(Path(sys.argv[1]))) + "\n")
