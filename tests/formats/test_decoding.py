import json
import math
import subprocess
import sys

import pytest

from ciuic.formats.decoding import from_json, read_record
from ciuic.formats.protocol.control import Claim
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.messages import Message, code_of, with_codes
from ciuic.replicas.report import Report
from ciuic.replicas.store import Trouble
from ciuic.states import Phase, Source
from ciuic.supervisor.core.model.observation import ResumeFacts
from ciuic.supervisor.core.model.serialization import plain
from ciuic_hook.shared.programs import Found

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
    worker = from_json(WorkerHeartbeat, {**WORKER, "phase": written, "source": "later", "loss": None})
    assert (worker.phase, worker.source) == (phase, Source.PROCESS)
    assert math.isnan(worker.loss)


def test_a_recorded_program_is_read_back():
    facts = ResumeFacts(program=Found("megatron", "/saves", resumes=True, arguments=("--load",)))
    assert from_json(ResumeFacts, plain(facts)) == facts


def test_an_error_names_the_place_and_quotes_nothing():
    with pytest.raises(ValueError, match=r"^claim: restart: [^\n]+$") as caught:
        from_json(Claim, {"job_id": "1", "restart": "hunter2"}, "claim")
    assert "hunter2" not in str(caught.value)
    with pytest.raises(ValueError, match=r"^WorkerHeartbeat: "):
        from_json(WorkerHeartbeat, {**WORKER, "loss": []})


def test_children_that_only_write_records_do_not_import_pydantic():
    modules = "ciuic.agent.diagnostics.collector, ciuic.agent.diagnostics.exporter, ciuic.trainer.profiling.__main__"
    subprocess.run(
        [sys.executable, "-c", f"import sys, {modules}; assert 'pydantic' not in sys.modules"], check=True
    )
