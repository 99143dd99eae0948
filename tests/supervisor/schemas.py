"""Validates `--json` output against the generated schema and against that of the latest release."""

import json
from importlib.resources import files

import jsonschema

from tests.stored.releases import LATEST, RELEASED


def allowing_added_keys(schema: dict) -> dict:
    """Open alternatives overlap, so `oneOf` becomes `anyOf`."""
    return {
        "anyOf" if key == "oneOf" else key: value
        for key, value in schema.items()
        if (key, value) != ("additionalProperties", False)
    }


def check(name: str, printed: str | dict) -> dict:
    """The value, which fits supervisor/schemas/NAME.json and, apart from added keys, the released one."""
    value = json.loads(printed) if isinstance(printed, str) else printed
    schema = json.loads(files("supervisor").joinpath("schemas", f"{name}.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(value)
    if (released := RELEASED / f"schemas-{LATEST}/{name}.json").exists():
        schema = json.loads(released.read_text(), object_hook=allowing_added_keys)
        jsonschema.Draft202012Validator(schema).validate(value)
    return value
