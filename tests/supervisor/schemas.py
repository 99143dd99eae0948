"""Validates `--json` output against the generated schema and against the one of release 0.1.0."""

import json
from importlib.resources import files
from pathlib import Path

import jsonschema

RELEASED = Path(__file__).parents[1] / "data" / "released" / "schemas"


def allowing_added_keys(schema: dict) -> dict:
    """Open alternatives overlap, so `oneOf` becomes `anyOf`."""
    return {
        "anyOf" if key == "oneOf" else key: value
        for key, value in schema.items()
        if (key, value) != ("additionalProperties", False)
    }


def check(name: str, printed: str | dict) -> dict:
    """The value, which fits supervisor/schemas/NAME.json and, apart from added keys, the released schema."""
    value = json.loads(printed) if isinstance(printed, str) else printed
    schemas = [json.loads(files("supervisor").joinpath("schemas", f"{name}.json").read_text())]
    if (released := RELEASED / f"{name}.json").exists():
        schemas.append(json.loads(released.read_text(), object_hook=allowing_added_keys))
    for schema in schemas:
        jsonschema.Draft202012Validator(schema).validate(value)
    return value
