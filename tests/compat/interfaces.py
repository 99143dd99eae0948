"""Lists what programs rely on besides names and parameters: `python -P tests/compat/interfaces.py RELEASE FILE`.

`tests/data/released/interfaces-RELEASE.txt` is its output with that release installed, so it uses the import paths
of the oldest one. A later version may add lines and must keep every line.
"""

import enum
import importlib
import inspect
import json
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection
from operator import attrgetter
from pathlib import Path
from string import Formatter
from typing import Literal, get_args, get_origin

sys.path.append(str(Path(__file__).parents[2]))

from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel
from supervisor.adapters.metrics import Exporter
from supervisor.onlooker import Onlooker
from supervisor.page.page import Page, Place
from supervisor.reading import read
from supervisor.seen import RunSeen
from typer.main import get_command

import ciuic
from contract.config import RunConfig
from contract.layout import Root
from tests.compat.public_names import STANDALONE, released
from tests.ports import free_port
from tests.supervisor.view.stored import stored_run

ROUTES = ["/", "/picture", "/picture?run=stored", "/events", "/words.json", "/report.css", "/missing"]


def flags(command, path="ciuic"):
    yield f"command {path}"
    for item in command.params:
        for name in [*item.opts, *item.secondary_opts]:
            yield f"flag {path} {name} required={item.required} default={item.default}"
    for name, child in getattr(command, "commands", {}).items():
        yield from flags(child, f"{path} {name}")


def is_section(kind):
    return inspect.isclass(kind) and issubclass(kind, BaseModel)


def choices(kind):
    if get_origin(kind) is Literal:
        return get_args(kind)
    return [choice for inner in get_args(kind) for choice in choices(inner)]


def settings(model, prefix=""):
    for name, field in model.model_fields.items():
        for item in filter(is_section, get_args(field.annotation)):  # a list of tables
            yield from settings(item, f"{prefix}{name}[].")
        if is_section(field.annotation):
            yield from settings(field.annotation, f"{prefix}{name}.")
        else:
            plain = isinstance(field.default, str | int | float)
            yield f"setting {prefix}{field.alias or name}" + f" = {field.default!r}" * plain
            yield from (
                f"choice {prefix}{field.alias or name} {item!r}" for item in choices(field.annotation)
            )


def fields_of(template):
    try:
        return sorted({name for _, name, _, _ in Formatter().parse(template) if name})
    except ValueError:
        return []


def described(name, value):
    if isinstance(value, enum.Enum):
        yield f"member {name} = {value.value!r}"
    elif name.startswith(STANDALONE) and isinstance(value, str | int) and name.split(".")[-1].isupper():
        if not name.endswith((".FOLDER", ".FEATURE")):  # the others are shared with agents or stored
            yield f"constant {name} = {value!r}"
    elif inspect.isclass(value) and issubclass(value, Exception):
        yield from (f"error {name} is {base.__name__}" for base in value.__mro__[1:-3])
    elif isinstance(value, Mapping) and not name.split(".")[-1].islower():
        for key, item in value.items():
            if isinstance(key, str):
                texts = (
                    item.values()
                    if isinstance(item, Mapping)
                    else item
                    if isinstance(item, tuple)
                    else [item]
                )
                wanted = {field for text in texts if isinstance(text, str) for field in fields_of(text)}
                yield " ".join([f"key {name}[{key}]", *sorted(wanted)])
    elif inspect.isfunction(value):
        for item in inspect.signature(value).parameters.values():
            if isinstance(item.default, int | float):
                yield f"default {name}({item.name}={item.default!r})"


def values(release):
    for package in ("contract", "slurm", "supervisor", *STANDALONE):
        for path, names in released(release, package).items():
            module = importlib.import_module(path)
            for name, *_ in names:
                yield from described(f"{path}.{name}", attrgetter(name)(module))


def json_paths(value, path=""):
    if path.endswith((".story", ".notes")):  # prose
        yield f"{path} {type(value).__name__}"
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from json_paths(item, f"{path}.*" if key.isdecimal() else f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from json_paths(item, f"{path}[]")
    elif value is not None:
        yield f"{path} {'number' if type(value) in (int, float) else type(value).__name__}"


def get(port, route):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("HEAD" if route == "/events" else "GET", route)
        response = connection.getresponse()
        return response.status, response.headers.get_content_type(), response.read().decode()


def served(release, folder):
    root, now = Root(path=folder), time.time()
    run = stored_run(root, release)
    history, shown = read(run, now, now, slurm=None).history, Onlooker(run).look(now, now)
    runs = [RunSeen(run=run.run_id, history=history, shown=shown)]
    exporter = Exporter(lambda: runs, "0")
    exporter.round(0.1)
    exporter.serve(port := free_port())
    for family in text_string_to_metric_families(get(port, "/metrics")[2]):
        yield f"metric {family.name} {family.type}"
        yield from (" ".join(["series", item.name, *sorted(item.labels)]) for item in family.samples)
    with closing(
        Page(Place(host="127.0.0.1", port=(port := free_port())), root, lambda: runs, print)
    ) as page:
        page.ticked()
        for route in ROUTES:
            status, kind, body = get(port, route)
            yield f"route {route} {status} {kind}"
            if route.startswith("/picture"):
                yield from (f"json {route} {path}" for path in json_paths(json.loads(body)))


if __name__ == "__main__":
    release, output = sys.argv[1:]
    with tempfile.TemporaryDirectory() as scratch:
        lines = {
            *flags(get_command(ciuic.application())),
            *settings(RunConfig),
            *values(release),
            *served(release, Path(scratch)),
        }
    Path(output).write_text("\n".join(sorted(lines)) + "\n")
