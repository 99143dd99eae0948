"""A project's copy of `ciuic_progress.py` and an agent of another release share one progress record."""

import sys
import tarfile
from dataclasses import asdict
from io import BytesIO
from types import ModuleType

import pytest

import ciuic_progress
from ciuic_hook.shared.progress import report_on
from tests.stored.installation import source
from tests.stored.releases import WITH_HOOK


@pytest.fixture(params=WITH_HOOK)
def released(request, monkeypatch):
    module = ModuleType("released_progress")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with tarfile.open(fileobj=BytesIO(source(request.param))) as tar:
        exec(tar.extractfile("ciuic_progress.py").read(), vars(module))
    return module


@pytest.mark.parametrize("old", ["agent", "worker"])
def test_both_sides_read_what_the_other_wrote(released, tmp_path, old):
    agents, workers = (released, ciuic_progress) if old == "agent" else (ciuic_progress, released)
    agent = agents.WorkerPage.create(tmp_path / "record", rank=3)
    worker = workers.WorkerPage(tmp_path / "record")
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


def test_the_hook_names_the_step_of_a_loss_on_an_old_copys_record(released, tmp_path):
    agent = ciuic_progress.WorkerPage.create(tmp_path / "record", rank=0)
    worker = released.WorkerPage(tmp_path / "record")
    report_on(worker, loss=1.5, tokens=64, step=8)
    worker.report_save("x" * 1000)
    seen = agent.read()
    assert (seen.loss_step, seen.loss, seen.save_error) == (8, 1.5, "x" * 280)
    agent.close()
    worker.close()
