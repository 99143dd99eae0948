"""Messages keep their code through exceptions, copies and JSON, and never fail to render."""

import copy
import json
import math
import pickle
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.messages import Message, catalog, code_of, join, localize, restore_codes, text, with_codes

SAMPLE = {
    "lost": {"en": "Node {node} lost: {why}", "zh": "节点 {node} 丢失：{why}"},
    "ranks": {"en": "{count} ranks", "en_one": "one rank", "zh": "{count} 个 rank"},
    "loss": {"en": "loss {loss:.2f}", "zh": "损失 {loss:.2f}"},
}


@pytest.fixture(autouse=True, scope="module")
def sample_catalog():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "ciuic.messages.message.catalog", lambda name: SAMPLE if name == "sample" else catalog(name)
        )
        yield


def nested():
    parts = [Message("sample.ranks", count=1), "", Message("sample.loss", loss=math.nan), "{node}"]
    return Message("sample.lost", node=Path("n1"), why=ValueError(join(parts)))


def through_journal(message):
    body = ev.StateChanged(state="failed", reason=message)
    return decode(encode(ev.Event(seq=1, time=0.0, epoch=0, body=body))).body.reason


@pytest.mark.parametrize(
    "passed",
    [
        copy.deepcopy,
        through_journal,
        lambda message: str(OSError(message)),
        lambda message: pickle.loads(pickle.dumps(message)),
        lambda message: restore_codes(json.loads(json.dumps(with_codes({"all": ["plain", message]}))))["all"][
            1
        ],
    ],
)
def test_a_message_keeps_its_code_and_translation(passed):
    message = passed(nested())
    assert code_of(message) == "sample.lost"
    assert message == localize(message, "en") == "Node n1 lost: one rank; loss nan; {node}"
    assert localize(message, "zh") == "节点 n1 丢失：1 个 rank；损失 nan；{node}"


def test_json_keeps_the_english_text():
    fields = with_codes({"reason": Message("sample.ranks", count=2), "exit_code": 1})
    assert fields == {
        "reason": "2 ranks",
        "reason_code": "sample.ranks",
        "reason_args": {"count": 2},
        "exit_code": 1,
    }
    assert restore_codes(fields) == {"reason": "2 ranks", "exit_code": 1}


def test_a_missing_entry_warns_and_keeps_the_arguments():
    with pytest.warns(RuntimeWarning, match=r"sample\.absent"):
        assert text("sample.absent", "zh", step=3) == "sample.absent step=3"


NAMES = st.sampled_from(["text", "code", "args", "float", "parts", "loss", "count"])
CODES = st.sampled_from(["sample.loss", "sample.absent", "join.list", "absent.x", "../x.y", ""])
VALUES = st.recursive(
    st.none() | st.integers() | st.just(10**400) | CODES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner),
    max_leaves=8,
)


@settings(derandomize=True, deadline=None)
@given(code=CODES | VALUES, args=st.dictionaries(NAMES, VALUES) | VALUES)
def test_a_stored_message_displays_whatever_its_code_and_arguments(code, args):
    reason = restore_codes({"reason": "as stored", "reason_code": code, "reason_args": args})["reason"]
    assert reason == "as stored"
    assert code in ("sample.loss", "join.list") or localize(reason, "zh") == "as stored"
    assert isinstance(localize(reason, "zh"), str)
