"""Validates `--json` output against the generated schema and against those of the releases."""

import json
from importlib.resources import files

import jsonschema

from tests.compat.public_names import RELEASED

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
    """The value, which fits supervisor/schemas/NAME.json and, apart from added keys, the released schemas."""
    value = json.loads(printed) if isinstance(printed, str) else printed
    schema = json.loads(files("supervisor").joinpath("schemas", f"{name}.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(value)
    for released in RELEASED.glob(f"schemas-*/{name}.json"):
        corrected = CORRECTED if released.parent.name == "schemas-0.1.0" else ()
        schema = json.loads(released.read_text(), object_hook=allowing_added_keys)
        for error in jsonschema.Draft202012Validator(schema).iter_errors(value):
            if error.instance is not None or tuple(error.absolute_path) not in corrected:
                raise error
    return value
