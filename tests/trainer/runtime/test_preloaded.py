"""What the fork server has done once, a worker does not do again."""

ALREADY_KNOWN = """
import os
from ciuic.trainer.checkpointing.provenance import code_version
assert code_version.cache_info().currsize == 1
os._exit(0)
"""


def test_a_forked_worker_knows_the_code_version_without_reading_the_sources(bench):
    generation = bench().start(CIUIC_TEST_BEFORE=ALREADY_KNOWN)
    assert set(generation.codes()) == {0}, generation.text()
