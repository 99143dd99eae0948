"""Validates `--json` output against the generated schema and against the one of release 0.1.0."""

import json
from importlib.resources import files
from pathlib import Path

import jsonschema

RELEASED = Path(__file__).parents[1] / "data" / "released" / "schemas"
# Release 0.1.0 printed 0 where these are unknown: the paths of the values that may now be null.
CORRECTED = {
    ("failures",),
    *(("effective_time", key) for key in ("detection_s", "restart_s", "queue_s")),
    *(("alerts", key) for key in ("sent", "pending", "failed")),
}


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
    schema = json.loads(files("supervisor").joinpath("schemas", f"{name}.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(value)
    if (released := RELEASED / f"{name}.json").exists():
        schema = json.loads(released.read_text(), object_hook=allowing_added_keys)
        for error in jsonschema.Draft202012Validator(schema).iter_errors(value):
            if error.instance is not None or tuple(error.absolute_path) not in CORRECTED:
                raise error
    return value
