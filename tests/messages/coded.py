"""Compare messages by code and arguments, however deeply they are nested."""

from contextlib import contextmanager

import pytest

from ciuic.config import ConfigError
from ciuic.messages import Message, code_of


class Coded:
    """Equal to a message with this code and at least these arguments."""

    __hash__ = None

    def __init__(self, code, /, **args):
        self.code, self.args = code, args

    def __eq__(self, other):
        return code_of(other) == self.code and all(
            other.args[key] == value for key, value in self.args.items()
        )

    def __repr__(self):
        return f"{self.code}{self.args or ''}"


def parts(message):
    """The message, followed by everything in its arguments."""
    if isinstance(message, list):
        return [part for item in message for part in parts(item)]
    return [message, *parts(list(message.args.values()))] if isinstance(message, Message) else [message]


@contextmanager
def refused(*expected, at=None):
    """Expect a `ConfigError` with one problem that has all these parts, optionally about the setting `at`."""
    with pytest.raises(ConfigError) as caught:
        yield caught
    found = [parts(problem.what) for problem in caught.value.problems if at in (None, problem.where)]
    assert any(all(item in problem for item in expected) for problem in found), (expected, caught.value)
