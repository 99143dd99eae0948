"""The trainer's own timeouts do not end a stall that the supervisor waits for."""

from ciuic.config import RunConfig
from ciuic.config.sections.monitor import Monitor
from ciuic.trainer.runtime.timeouts import collective_timeout_s, write_timeout_s


def test_collectives_outlast_every_ceiling_unless_their_timeout_was_set() -> None:
    def timeout_s(**sections) -> int:
        return collective_timeout_s(RunConfig.model_validate(sections))

    assert timeout_s() > Monitor().compile_s
    assert timeout_s(monitor={"step_s": 7200.0}) > 7200
    assert timeout_s(deepspeed={"timeout_s": 90}) == 90
    assert timeout_s(supervisor={"observe_only": True}) == 600


def test_a_write_that_waits_for_storage_ends_the_worker_only_at_the_ceiling() -> None:
    assert write_timeout_s(Monitor(), 1.0, fatal=True) == Monitor().save_s
    assert write_timeout_s(Monitor(), 1.0, fatal=False) == 32 + 120
    assert write_timeout_s(Monitor(hang_floor_s=5.0), 1.0, fatal=True) == 20
