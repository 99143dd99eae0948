"""A job that a limit keeps waiting gives up its spares, and one that has fewer says so."""

from ciuic.formats.journal.replay import fold
from ciuic.states import JobState
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.policy.decide import decide
from tests.supervisor.core.make import BEGUN, NOW, events, history, seen
from tests.supervisor.core.world import small_config

ONE_SPARE = small_config(job={"executor": "slurm", "spare_nodes": 1})


def act(past, observation, config=ONE_SPARE):
    return decide(past, observation, judge(observation, past, config, NOW), config, NOW)


def waiting(reason, *more, state=JobState.PENDING, age_s=10, config=ONE_SPARE):
    past = fold(events(*BEGUN[:3], *more, at=NOW - age_s))
    return act(
        past, seen(nodes=(), members=(), job=QueueReading(state=state, reason=f"PENDING: {reason}")), config
    )


def test_spares_are_dropped_once_and_only_for_a_limit_on_size():
    drop, tell = waiting("QOSMaxGRESPerUser")
    assert isinstance(drop, do.DropSpares)
    assert "QOSMaxGRESPerUser" in tell.alert.text["en"]
    assert waiting("QOSMaxGRESPerUser", tell.alert) == ()
    assert waiting("Resources") == waiting("QOSMaxJobsPerUserLimit") == ()
    assert waiting("QOSMaxGRESPerUser", config=small_config(job={"executor": "slurm"})) == ()


def test_a_job_is_called_impossible_only_if_dropping_its_spares_did_not_help():
    _, tell = waiting("QOSMaxGRESPerJob", state=JobState.HELD)
    assert waiting("QOSMaxGRESPerJob", tell.alert, state=JobState.HELD) == ()
    (held,) = waiting("QOSMaxGRESPerJob", tell.alert, state=JobState.HELD, age_s=200)
    assert "job.gpus_per_node" in held.alert.text["en"]


def test_the_alert_waits_for_slurm_to_name_the_limit():
    held = {"state": JobState.HELD, "config": small_config(job={"executor": "slurm"})}
    assert waiting("PartitionConfig", **held) == ()
    assert len(waiting("PartitionConfig", age_s=200, **held)) == 1
    (tell,) = waiting("PartitionTimeLimit", **held)
    assert "(job.time_limit_min)" in tell.alert.text["en"]


def test_a_job_that_trains_with_fewer_spares_says_so_once():
    def training(*nodes):
        return seen(job=QueueReading(state=JobState.RUNNING, nodes=nodes))

    (tell,) = act(history(), training("n0", "n1"))
    assert "0 of 1 spare" in tell.alert.text["en"]
    assert act(history(tell.alert), training("n0", "n1")) == act(history(), training("n0", "n1", "n2")) == ()
