"""The released wording helpers of the decision core work over the catalog."""

from supervisor.book import Book

from contract.messages import Message
from contract.states import ExitCode
from supervisor.adapters.journal import JournalWriter
from supervisor.core import alert, asked, causes, outbox, phrases, profiles, sentences, stacks, storm, text
from tests.supervisor.core.make import failure, history


def test_tables_keep_their_keys_and_language_order():
    assert phrases.CAUSES["disk-full"] == ("磁盘已满", "disk full")
    assert "ciuic resume" in phrases.word(phrases.FIXES, "", "zh")
    assert phrases.word(phrases.STATES, "other", "en") == "other"
    assert profiles.REGIONS["loss"] == ("loss", profiles.region_word("loss", "zh")) == ("loss", "损失")
    assert causes.CODE_WORDS[ExitCode.REFUSED] == ("ciuic-refused-checkpoint", "refused to train")


def test_constants_match_the_current_messages():
    assert Message("request.resumed_by", by="li") == f"{asked.RESUMED} li"
    assert Message("policy.storm", count=3, window_s=1, causes="", limit=1).startswith(f"{storm.HELD}: 3")
    assert outbox.SPACED.format(count=8) == Message("notify.throttled", count=8)
    assert text.cut("x" * 99, 50).endswith(text.CUT)
    assert Book is JournalWriter


def test_an_alert_is_built_from_pairs_of_unequal_length():
    built = alert.alert(
        history(), key="k", place="p", severity="info", titles=("题", "T"), lines=(["一", "二"], ["one"])
    )
    assert built.text == {"zh": "【r】题\n一\n二", "en": "[r] T\none"}


def test_event_sentences_take_a_language():
    body = failure()
    assert (
        sentences.TELLERS[type(body)](body, "en") == f"failure detected, crashed (traceback): {body.reason}"
    )
    assert "rank 1（节点 n1）" in sentences.TELLERS[type(body)](body, "zh")
    assert sentences.say("zh", "是", "yes") == "是"
    assert stacks.some_ranks([0, 1, 3]) == "ranks 0-1, 3"
