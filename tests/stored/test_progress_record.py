"""A project's copy of `ciuic_progress.py` and an agent of another release share one progress record."""

import sys
import tarfile
from dataclasses import asdict
from io import BytesIO
from types import ModuleType

import pytest

import ciuic_progress
from tests.stored.installation import source
from tests.stored.releases import WITH_HOOK


@pytest.fixture(params=WITH_HOOK)
def released(request, monkeypatch):
    module = ModuleType("released_progress")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with tarfile.open(fileobj=BytesIO(source(request.param))) as tar:
        exec(tar.extractfile("ciuic_progress.py").read(), vars(module))
    return module


def record_of(module):
    return module.ProgressRecord if module is ciuic_progress else module.WorkerPage


@pytest.mark.parametrize("old", ["agent", "worker"])
def test_both_sides_read_what_the_other_wrote(released, tmp_path, old):
    agents, workers = (released, ciuic_progress) if old == "agent" else (ciuic_progress, released)
    agent = record_of(agents).create(tmp_path / "record", rank=3)
    worker = record_of(workers)(tmp_path / "record")
    agent.give_orders({"hot": {"lr": 0.1}})
    agent.give_device({"power": 300})
    worker.started()
    worker.mark(step=7, micro_step=2, phase=workers.Phase.BACKWARD)
    worker.report(loss=1.5, tokens=64)
    worker.report_save("disk full")
    worker.exception("ValueError", "bad batch")

    assert (worker.orders(), worker.device()) == ((1, {"hot": {"lr": 0.1}}), {"power": 300})
    seen, written = asdict(agent.read()), asdict(worker.read())
    assert (seen["rank"], seen["step"], seen["loss"], seen["save_error"]) == (3, 7, 1.5, "disk full")
    assert all(seen[key] == written[key] for key in seen.keys() & written.keys())
    agent.close()
    worker.close()
