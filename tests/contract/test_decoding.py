import json
import math
import subprocess
import sys

import pytest

from ciuic_hook._programs import Found
from contract.copies.report import Report
from contract.copies.store import Trouble
from contract.decoding import from_json, read_record
from contract.messages import Message, code_of, with_codes
from contract.protocol.control import Claim
from contract.protocol.heartbeat import WorkerBeat
from contract.states import Phase, Source
from supervisor.core.model.observation import ResumeFacts
from supervisor.core.model.serialization import plain

WORKER = {"rank": 0, "local_rank": 0, "pid": 1}


def test_a_record_of_another_release_is_read_with_its_message(tmp_path):
    path = tmp_path / "report.json"
    assert read_record(Report, path) is None
    value = {"later": 1, "trouble": "later", "text": Message("manifest.missing"), "where": "/a\udc80"}
    path.write_text(json.dumps(with_codes(value)))
    report = read_record(Report, path)
    assert report == Report(trouble=Trouble.UNKNOWN, text=value["text"], where="/a\udc80")
    assert code_of(report.text) == "manifest.missing"


@pytest.mark.parametrize(
    ("written", "phase"),
    [("save", Phase.SAVE), (9, Phase.SAVE), ("later", Phase.UNKNOWN), (99, Phase.UNKNOWN)],
)
def test_phases_sources_and_nan(written, phase):
    worker = from_json(WorkerBeat, {**WORKER, "phase": written, "source": "later", "loss": None})
    assert (worker.phase, worker.source) == (phase, Source.PROCESS)
    assert math.isnan(worker.loss)


def test_a_recorded_program_is_read_back():
    facts = ResumeFacts(program=Found("megatron", "/saves", resumes=True, arguments=("--load",)))
    assert from_json(ResumeFacts, plain(facts)) == facts


def test_an_error_names_the_place_and_quotes_nothing():
    with pytest.raises(ValueError, match=r"^claim: restart: [^\n]+$") as caught:
        from_json(Claim, {"job_id": "1", "restart": "hunter2"}, "claim")
    assert "hunter2" not in str(caught.value)
    with pytest.raises(ValueError, match=r"^WorkerBeat: "):
        from_json(WorkerBeat, {**WORKER, "loss": []})


def test_children_that_only_write_records_do_not_import_pydantic():
    modules = (
        "slurm.agent.diagnostics.collector, slurm.agent.diagnostics.exporter, trainer.profiling.__main__"
    )
    subprocess.run(
        [sys.executable, "-c", f"import sys, {modules}; assert 'pydantic' not in sys.modules"], check=True
    )
