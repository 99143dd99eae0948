from ciuic.states import ExitCode
from ciuic.supervisor.core.detect.causes import End, explain


def test_a_stop_is_quoted_although_the_programs_output_arrives_after_it():
    lines = (
        "ciuic: stopping before anything is overwritten: this would be another training (batch)",
        "STEP 18",
    )
    found = explain(
        End(rank=0, node="0", step=18, phase="", recorded=True, code=ExitCode.REFUSED, lines=lines)
    )
    assert ("another training (batch)" in found.what, "STEP" in found.what) == (True, False)
