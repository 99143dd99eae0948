"""The catalog and the source agree: every code exists, gets its arguments and is used."""

import ast
import re
from pathlib import Path
from string import Formatter

import pytest

from ciuic.messages.message import CATALOG, catalog
from tests.sources import source_files

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def entries():
    return {
        f"{file.stem}.{name}": entry
        for file in CATALOG.glob("*.toml")
        for name, entry in catalog(file.stem).items()
    }


@pytest.fixture(scope="module")
def nodes():
    trees = {name: ast.parse(path.read_bytes()) for name, path in source_files("tools").items()}
    found = [(path, node) for path, tree in trees.items() for node in ast.walk(tree)]
    return found + [(path, implied) for path, node in found for implied in advice_nodes(path, node)]


def advice_nodes(path, node):
    """The calls of `Message` for which a warning or a failure of the doctor stands."""
    if path.startswith("supervisor/ciuic/supervisor/doctor/") and called(node) in {
        "warning",
        "failure",
        "checked",
    }:
        for topic in literals(node.args[2]):
            for part, keywords in (("why", []), ("fix", node.keywords)):
                call = ast.Call(ast.Name("Message"), [ast.Constant(f"{topic}_{part}")], keywords)
                yield from ast.walk(ast.copy_location(call, node))


def fields(*templates):
    return {name for template in templates for _, name, _, _ in Formatter().parse(template) if name}


def literals(node):
    if isinstance(node, ast.IfExp):
        return literals(node.body) + literals(node.orelse)
    return [node.value] if isinstance(node, ast.Constant) and isinstance(node.value, str) else []


def called(node):
    if not (isinstance(node, ast.Call) and node.args):
        return ""
    name = getattr(node.func, "id", "")
    return "Message" if {"_reason", "coded_reason"} & {name, getattr(node.func, "attr", "")} else name


def test_both_languages_show_the_same_arguments(entries):
    assert [
        code for code, entry in entries.items() if entry.keys() - {"en_one", "zh_one"} != {"en", "zh"}
    ] == []
    assert [code for code, entry in entries.items() if fields(entry["en"]) != fields(entry["zh"])] == []


def test_every_call_names_an_entry_and_passes_its_arguments(entries, nodes):
    wrong = []
    for path, node in nodes:
        for code in literals(node.args[0]) if called(node) in {"Message", "text"} else []:
            given = {keyword.arg for keyword in node.keywords}
            if code not in entries or (None not in given and fields(*entries[code].values()) - given):
                wrong.append(f"{path}:{node.lineno}: {code}")
    assert wrong == []


def test_logic_compares_only_codes_that_exist(entries, nodes):
    compared = {
        code
        for _, node in nodes
        if isinstance(node, ast.Compare) and called(node.left) == "code_of"
        for part in ast.walk(node.comparators[0])
        for code in literals(part)
    }
    assert compared - {"", *entries} == set()


def test_every_entry_is_used(entries, nodes):
    strings = {value for _, node in nodes for value in literals(node)}
    strings.add("snapshot_program.awaits_checkpoint")  # only in stored runs of 0.2.0.dev0
    starts = {
        value
        for _, node in nodes
        if isinstance(node, ast.JoinedStr)
        for part in node.values[:1]
        for value in literals(part)
    }
    whole = {f"{name}." for _, node in nodes if called(node) == "catalog" for name in literals(node.args[0])}
    prefixes = ("join.", *whole, *(start for start in starts if re.fullmatch(r"\w+\.[\w-]*", start)))
    assert [code for code in entries if code not in strings and not code.startswith(prefixes)] == []
