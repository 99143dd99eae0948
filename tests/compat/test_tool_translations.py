"""The released translation tables of tune, doctor, alert-test and simulate."""

from slurm.node.chinese import NODE, PAGES
from supervisor.alert_test import HINTS
from supervisor.doctor.chinese import FINDINGS

from contract.language import Book
from contract.messages import Message
from supervisor.simulate.render import LOSSES, changed


def test_books_translate_messages_and_plain_text() -> None:
    assert NODE.told(Message("network.bond_member", master="bond0"), "zh") == "bond0 的成员"
    assert Book(*PAGES).chinese("eth0: no carrier") == "eth0：没有载波"
    assert FINDINGS.told("12 GiB free", "zh") == "剩余 12 GiB"


def test_tables_hold_english_and_chinese() -> None:
    english, chinese = HINTS["wecom", 93000]
    assert FINDINGS.chinese(english) == chinese != english
    assert LOSSES["restart"] == ("restart in place", "原地重启")
    assert [changed("load halved", lang) for lang in ("en", "zh")] == ["load halved", "load 减半"]
