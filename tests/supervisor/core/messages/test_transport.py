"""Codes survive the way from an agent to the journal, and arguments are truncated and masked with the text."""

import json
from dataclasses import fields, replace

from ciuic.formats.protocol.evidence import NodeEvidence, WorkerEvidence, read_evidence, write_evidence
from ciuic.formats.protocol.heartbeat import UNFIT, decode, encode
from ciuic.messages import Message, code_of, join, localize, with_codes
from ciuic.supervisor.core.alerting.failures import failed
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.policy.observed_events import new_events
from ciuic.supervisor.notify.http import scrub
from tests.codes import has
from tests.supervisor.core.make import NOW, bare, failure, history, seen
from tests.supervisor.core.world import small_config, submission_alert


def test_an_agents_problem_reaches_the_verdict_and_the_journal_with_its_code():
    problem, agent = Message("agent.preflight_timeout", seconds=30), bare(1)
    beat = replace(agent.beat, done_code=1, notes=("plain", problem), health={UNFIT: {"why": problem}})
    observation = seen(bare(0), replace(agent, beat=decode(encode(beat))))
    assert has(judge(observation, history(), small_config(), NOW).reason, problem.code, seconds=30)
    assert [code_of(body.reason) for body in new_events(history(), observation)] == [problem.code]


def test_a_full_heartbeat_drops_the_codes_before_the_notes():
    notes = (Message("agent.unreadable", error="x" * 5000),)
    assert decode(encode(replace(bare(0).beat, done_code=1, notes=notes))).notes == notes


def test_a_dump_keeps_codes_outside_the_records_that_the_release_reads_strictly(tmp_path):
    worker = WorkerEvidence(rank=0, pid=1, step=1, phase="forward", flight=Message("agent.process_stopped"))
    write_evidence(
        tmp_path, NodeEvidence(node="n0", attempt=1, generation=1, why="", took_s=0, workers=(worker,))
    )
    assert code_of(read_evidence(tmp_path, "n0").workers[0].flight) == "agent.process_stopped"
    [stored] = json.loads((tmp_path / "n0.json").read_text())["workers"]
    assert stored.keys() == {item.name for item in fields(WorkerEvidence)}


def test_truncating_and_masking_reach_nested_arguments():
    message = Message("detect.unreadable", reason=join(["a", "placeholder-key\n" + "x" * 10_000]))
    safe = one_line(scrub(message, ("placeholder-key",)))
    assert localize(safe, "zh").startswith("无法读取：a；(key) xxx")
    stored = json.dumps(with_codes({"reason": safe}))
    assert "placeholder-key" not in stored
    assert len(stored) < 1500


def test_an_alert_uses_one_language_for_reasons_and_truncation_marks():
    assert "Slurm 尚未应答" in submission_alert(Message("daemon.slurm_pending")).text["zh"]
    text = failed(history(), small_config(), failure(reason="x" * 5000), "attempt", None, 2).full_text
    assert "(truncated)" in text["en"]
    assert "已截断" in text["zh"]


def test_long_earlier_notes_do_not_hide_why_an_agent_exited():
    notes = ("x" * 300, Message("agent.fork_server_failing"))
    verdict = judge(seen(bare(0), bare(1, done_code=1, notes=notes)), history(), small_config(), NOW)
    assert verdict.reason.endswith(notes[-1])
