"""Lists the documented flags, settings and metrics: `python -P tests/stored/interfaces.py FILE`.

`tests/data/released/interfaces-RELEASE.txt` is its output with the latest release installed.
"""

import inspect
import sys
import tempfile
import time
from pathlib import Path
from typing import Literal, get_args, get_origin

sys.path.append(str(Path(__file__).parents[2]))

import requests
from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel
from typer.main import get_command

from ciuic.cli.main import application
from ciuic.config import RunConfig
from ciuic.formats.layout import Root
from ciuic.supervisor.service.exporter import Exporter
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.load import read
from ciuic.supervisor.view.unmanaged import shown_by_files
from tests.ports import free_port
from tests.supervisor.view.stored import stored_run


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


def metrics(folder):
    now, run = time.time(), stored_run(Root(path=folder), "74934fb4")
    history, shown = read(run, now, now, slurm=None).history, shown_by_files(run, now, now)
    exporter = Exporter(lambda: [RunSeen(run=run.run_id, history=history, shown=shown)], "0")
    exporter.round(0.1)
    exporter.serve(port := free_port())
    with requests.Session() as session:
        session.trust_env = False
        text = session.get(f"http://127.0.0.1:{port}/metrics", timeout=60).text
    for family in text_string_to_metric_families(text):
        yield f"metric {family.name} {family.type}"
        yield from (" ".join(["series", item.name, *sorted(item.labels)]) for item in family.samples)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        lines = {*flags(get_command(application())), *settings(RunConfig), *metrics(Path(scratch))}
    Path(sys.argv[1]).write_text("\n".join(sorted(lines)) + "\n")
