"""Reasons were plain strings in 0.1.0, so programs may pass them to PyYAML."""

import subprocess
import sys

import pytest

SCRIPT = """
import {}
from contract.messages import Message
facts = {{"reason": Message("starter.written", path="a: b")}}
assert yaml.safe_dump(facts) == yaml.dump(facts) == "reason: 'Wrote a: b'\\n"
"""


@pytest.mark.parametrize("modules", ["yaml, contract.messages", "contract.messages, yaml"])
def test_a_message_is_dumped_as_a_string_in_either_import_order(modules):
    subprocess.run([sys.executable, "-Pc", SCRIPT.format(modules)], check=True)
