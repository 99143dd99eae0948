"""Logs from public reports of many launchers and schedulers."""

import io
import tomllib
from pathlib import Path

import pytest

from ciuic.supervisor.diagnose.run import diagnose

CASES = tomllib.loads((Path(__file__).parent / "public.toml").read_text(encoding="utf-8"))


def with_mark(name):
    missed = CASES[name].get("missed")
    return pytest.param(name, marks=[pytest.mark.xfail(reason=missed, strict=True)] if missed else [])


@pytest.mark.parametrize("name", [with_mark(name) for name in CASES])
def test_public_log(name):
    case = CASES[name]
    facts = diagnose(["-"], io.BytesIO(case["log"].encode())).diagnosis.json()
    assert facts["class"] in case["class"], facts
    assert facts["retry"] == case.get("retry", facts["retry"]), facts
