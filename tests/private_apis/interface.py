"""Describes a name of an installed library. `python -P tests/private_apis/interface.py MODULE:NAME ...` prints entries."""

import ast
import functools
import inspect
import pkgutil
import sys
import textwrap


def describe(entry):
    """For `module:Owner.name`: a function's parameters, or "class", "module", "builtin", "attribute", "missing".

    The owner's source decides first, because decorators and our own replacements hide signatures, and because many
    attributes exist only on instances.
    """
    module, _, path = entry.partition(":")
    within, _, name = path.rpartition(".")
    try:
        owner = pkgutil.resolve_name(f"{module}:{within}")
    except (ImportError, AttributeError):
        return "missing"
    functions, assigned = _source_of(owner)
    if name in functions:
        return functions[name]
    if any(found.name == name for found in pkgutil.iter_modules(vars(owner).get("__path__", []))):
        return "module"
    if hasattr(owner, name):
        return _kind(getattr(owner, name), name)
    return "attribute" if name in assigned else "missing"


def _kind(value, name):
    if inspect.ismodule(value):
        return "module"
    if inspect.isclass(value):
        return "class"
    return _signature(value, name) if callable(value) else "attribute"


def _signature(value, name):
    if hasattr(value, "overloads"):  # an operator of torch
        return str(value.default._schema).partition(name)[2]
    if (value.__doc__ or "").startswith(f"{name}("):  # pybind11
        return value.__doc__.splitlines()[0].removeprefix(name)
    if inspect.isbuiltin(value):  # Python 3.13 makes up a signature for some of them
        return "builtin"
    try:
        return f"({', '.join(inspect.signature(value).parameters)})"
    except ValueError:
        return "builtin"


@functools.cache
def _source_of(owner):
    """The parameters of each function that a module or class defines, and the fields and attributes that it assigns."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(owner)))
        body = tree.body[0].body if inspect.isclass(owner) else tree.body
    except (
        OSError,
        TypeError,
        AttributeError,
    ):  # an instance, not written in Python, or given another module
        return {}, set()
    functions = {node.name: _parameters(node) for node in body if isinstance(node, ast.FunctionDef)}
    fields = {node.target.id for node in body if isinstance(node, ast.AnnAssign)}
    attributes = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return functions, fields | {node.attr for node in attributes if isinstance(node.ctx, ast.Store)}


def _parameters(function):
    if any("property" in text or "setter" in text for text in map(ast.unparse, function.decorator_list)):
        return "attribute"
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    return f"({ast.unparse(function.args)})"


if __name__ == "__main__":
    for given in sys.argv[1:]:
        print(f'"{given}" = "{describe(given)}"')
