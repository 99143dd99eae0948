"""Rules go by what the ranks report that they can do, and by the kind of job only until they have."""

from pathlib import Path

import pytest

from ciuic.config import RunConfig
from ciuic.formats.decoding import from_json
from ciuic.formats.protocol import heartbeat
from ciuic.formats.protocol.capabilities import Capability, flags_of, words_of
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.states import Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.actions import Answer
from ciuic.supervisor.core.model.capabilities import capabilities
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.serialization import bounded
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.resuming import resume_method
from tests.supervisor.core.make import NOW, bare, history, node, seen, worker

ALL = words_of([sum(Capability)])
SAVES = ("save_on_request",)


def config(*command, **checkpoint):
    job = {"command": list(command), "nodes": 2}
    values = {"run": {"steps": 100}, "job": job, "data": {"path": "/data"}, "checkpoint": checkpoint}
    return RunConfig.model_validate(values)


def reporting(*words, **changes):
    return seen(*(node(number, capabilities=item) for number, item in enumerate(words)), **changes)


@pytest.mark.parametrize(
    ("settings", "observation", "expected"),
    [
        (config(), reporting((), ()), ALL),
        (config(memory=False), reporting((), ()), tuple(set(ALL) - {"snapshots"})),
        (config(), reporting(SAVES, ()), SAVES),
        (config("program"), reporting((), ()), ()),
        (config("program"), reporting(ALL, ()), ()),
        (config("program"), reporting(ALL, (*SAVES, "of_a_later_release")), SAVES),
        (config("program"), seen(node(0, capabilities=ALL), bare(1)), ALL),
        (config("program"), reporting(ALL, ALL, generation=2), ()),
    ],
)
def test_a_run_can_do_what_all_its_ranks_can(settings, observation, expected):
    assert capabilities(observation, settings) == flags_of(expected)


def test_a_node_reports_what_its_ranks_have_in_common():
    assert words_of([]) == words_of([sum(Capability), 0]) == ()
    assert words_of([sum(Capability), Capability.SAVE_ON_REQUEST | 1 << 40]) == SAVES


def test_the_report_survives_the_heartbeat_and_the_journal():
    observation, settings = reporting(ALL, ALL), config("program")
    assert heartbeat.decode(heartbeat.encode(observation.nodes[0].beat)).capabilities == ALL
    stored = bounded(observation, judge(observation, history(), settings, NOW))
    assert capabilities(from_json(Observation, stored), settings) == flags_of(ALL)


@pytest.mark.parametrize("command", [(), ("program",)])
@pytest.mark.parametrize("words", [ALL, SAVES])
def test_the_same_reports_get_the_same_answers_whatever_the_kind_of_job(command, words):
    def answer(kind, **arguments):
        request = Request(id="1", kind=kind, by="user", args=arguments)
        observation = reporting(words, words, requests=(request,))
        verdict = judge(observation, history(), config(*command), NOW)
        actions = decide(history(), observation, verdict, config(*command), NOW)
        return " ".join(action.outcome for action in actions if isinstance(action, Answer))

    assert ("profiling needs" in answer(RequestKind.PROFILE)) == (words == SAVES)
    assert ("cannot apply" in answer(RequestKind.SET, set=["lr_factor=0.5"])) == (words == SAVES)
    unreported = [worker(rank, step=0, phase=Phase.UNKNOWN) for rank in range(2)]
    nodes = (node(item.rank, item, capabilities=words, output_idle_s=5000.0) for item in unreported)
    verdict = judge(seen(*nodes, watched_s=6000.0, running_s=6000.0), history(), config(*command), NOW)
    assert (verdict.kind is VerdictKind.SILENT) == (words == SAVES)


def test_a_program_that_records_its_resume_point_needs_no_declaration():
    methods = [resume_method(reporting(words, words), history(), config("program")) for words in (ALL, SAVES)]
    assert methods == ["self", "none"]


def test_only_the_presumption_reads_the_kind_of_job():
    core = Path(__file__).parents[3] / "supervisor/ciuic/supervisor/core"
    assert [path.name for path in core.rglob("*.py") if "job.command" in path.read_text()] == [
        "capabilities.py"
    ]


@pytest.mark.parametrize("source", [Source.PROGRAM, Source.FRAMEWORK])
def test_set_fails_for_a_script_that_trains_without_ciuic_progress(source):
    request = Request(id="1", kind=RequestKind.SET, by="user", args={"set": ["lr_factor=0.5"]})
    nodes = (node(rank, worker(rank, source=source), capabilities=SAVES) for rank in range(2))
    observation, settings = seen(*nodes, requests=(request,)), config("program")
    actions = decide(history(), observation, judge(observation, history(), settings, NOW), settings, NOW)
    (answer,) = [action for action in actions if isinstance(action, Answer)]
    assert answer.ok == (source is Source.PROGRAM)
    assert answer.events[0].values == {"lr_factor": 0.5}
