"""A script is profiled only on request, and its ranks' wait for the profiler is no stall."""

from dataclasses import replace

import pytest

from ciuic.config import RunConfig
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.actions import PassOn
from ciuic.supervisor.core.policy.decide import decide
from tests.supervisor.core.make import NOW, history, node, seen, worker

CONFIG = RunConfig.model_validate({"job": {"command": ["program"], "nodes": 2}})
STILL = {VerdictKind.STALLED, VerdictKind.HUNG}


def observed(*workers):
    beat = {"capabilities": ("profiles",), "training": TrainingStatus(live=True, ranks=1, stepping=True)}
    return seen(*(node(item.rank, item, **beat) for item in workers), watched_s=1e5)


@pytest.mark.parametrize(
    ("source", "phase"),
    [(Source.ACTIVITY, Phase.UNKNOWN), (Source.FRAMEWORK, Phase.FORWARD), (Source.PROGRAM, Phase.FORWARD)],
)
def test_the_wait_for_a_rank_that_exports_is_no_stall_until_the_ceiling(source, phase):
    def verdict(first, idle_s):
        waiting = worker(1, source=source, phase=phase, idle_s=idle_s)
        return judge(observed(replace(waiting, rank=0, phase=first), waiting), history(), CONFIG, NOW).kind

    ceiling = CONFIG.monitor.save_s
    assert verdict(Phase.PROFILE, ceiling - 1) not in STILL
    assert verdict(Phase.PROFILE, ceiling + 1) in STILL
    assert verdict(phase, ceiling - 1) in STILL


def test_a_slow_script_is_not_profiled():
    slow = ev.Noticed(
        attempt=1,
        generation=1,
        verdict="slow",
        cause="slow",
        reason="2 s",
        step=9,
        suspects=(1,),
        signature="",
    )
    observation, known = observed(worker(0), worker(1)), history(slow)
    verdict = judge(observation, known, CONFIG, NOW)
    assert verdict.trains
    assert not any(isinstance(item, PassOn) for item in decide(known, observation, verdict, CONFIG, NOW))
