"""The rank runtime in an environment without ciuic."""

import io
import json
import os
import sys

import pytest

from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.layout import RunDir, checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import encode_manifest
from ciuic_hook.shared.record import Source
from tests.snapshots import Servers


@pytest.fixture(params=["this", pytest.param("old", marks=pytest.mark.slow)])
def python(request):
    if request.param == "this":
        return sys.executable
    return os.environ.get("CIUIC_OLD_PYTHON") or pytest.skip("CIUIC_OLD_PYTHON is not set")


def test_every_module_imports_with_the_standard_library_alone(job, python):
    program = f"""
        import importlib, pkgutil, sys
        sys.path.append({str(job.hook)!r})
        import ciuic_hook
        for found in pkgutil.walk_packages(ciuic_hook.__path__, "ciuic_hook."):
            print(importlib.import_module(found.name).__name__)
    """
    done = job.run(python, "-I", "-S", job.write("main.py", program))
    assert (done.returncode, done.stderr) == (0, "")
    assert {"ciuic_hook.runtime.saving", "ciuic_hook.shared.snapshots.writer"} <= set(done.stdout.split())


def test_a_plain_loop_can_be_an_adapter_and_its_snapshot_outlives_it(job, python):
    import torch

    manifest = Manifest(
        run="r", step=1, attempt=1, generation=1, world_size=1, tokens=0, position=0, shards=()
    )
    program = f"""
        import os, sys, torch
        from ciuic_hook.shared.training.agreement import Votes
        from ciuic_hook.shared.snapshots.writer import SnapshotWriter, State
        from ciuic_progress import page_from_environment

        page, weights = page_from_environment(), torch.zeros(3)
        writer = SnapshotWriter(0, torch.device("cpu"), page, interval=1)
        for step in range(1, 4):
            votes = writer.before_update(Votes())
            weights += 1
            print(due := writer.due(votes))
            if due:
                state = State({{**{encode_manifest(manifest)!r}, "step": step}}, {{"w.pt": weights}})
                writer.store({[checkpoint_name(step, 1, 1) for step in range(4)]}[step], lambda: state, started=0.0)
        writer.before_update(Votes(stop=True))
        weights += 1
        assert "ciuic" not in sys.modules
    """
    with Servers(RunDir(path=job.folder / "run")) as servers:
        servers.generation(1)
        done = job.run(python, job.write("main.py", program), **servers.environment("0"))
        assert (done.stderr, done.stdout) == ("", "True\n" * 3)
        servers.generation(2)
        client = SnapshotClient.connect(servers.environment("0"), 0)
        found = client.find(bounds=Bounds(), skip_windows=(), newer_than=-1).found
        with open(client.open(found, "w.pt"), "rb") as file:
            content = os.pread(file.fileno(), 1 << 20, 0)
        client.close()
    assert (found.manifest.step, torch.load(io.BytesIO(content)).tolist()) == (3, [3, 3, 3])


WRAPPERS = """
    import importlib, json, sys
    import deepspeed, torch, transformers.trainer

    def depth(function):
        ours = "ciuic_hook" in getattr(getattr(function, "__code__", None), "co_filename", "")
        return ours + (depth(function.__wrapped__) if hasattr(function, "__wrapped__") else 0)

    owners = [torch, torch.optim.Optimizer, deepspeed.DeepSpeedEngine, transformers.Trainer]
    owners.append(importlib.import_module("lightning").Trainer)
    found = {
        f"{owner.__module__.split('.')[0] if isinstance(owner, type) else ''}.{owner.__name__}.{name}": depth(value)
        for owner in owners
        for name, value in vars(owner).items()
        if type(value) is type(depth)
    }
    print(json.dumps({name: count for name, count in found.items() if count}))
"""


@pytest.mark.slow
def test_each_function_of_a_framework_is_wrapped_once(job):
    job.write("resume-n/secret", "")
    job.write("resume-n/settings", json.dumps({"pattern": True}))
    run = {"CIUIC_RUN_DIR": str(job.folder), "CIUIC_ATTEMPT": "1", "CIUIC_GENERATION": "1"}
    done = job.run(sys.executable, job.write("main.py", WRAPPERS), **run)
    assert done.returncode == 0, done.stderr
    assert "ciuic: " not in done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found.keys() >= {
        ".torch.save",
        "torch.Optimizer.__init__",
        "deepspeed.DeepSpeedEngine.save_checkpoint",
        "transformers.Trainer.train",
        "lightning.Trainer.save_checkpoint",
    }
    assert set(found.values()) == {1}, found


def test_a_function_that_a_library_lacks_leaves_the_others_wrapped(job):
    job.write("deepspeed/__init__.py", "")
    job.write(
        "deepspeed/runtime/engine.py",
        """
        class DeepSpeedEngine:
            def forward(self): ...
            def backward(self): ...
            def step(self): ...
            def save_checkpoint(self): ...
            def load_checkpoint(self): ...
        """,
    )
    program = """
        from deepspeed.runtime.engine import DeepSpeedEngine
        print(hasattr(DeepSpeedEngine.load_checkpoint, "__wrapped__"))
    """
    done = job.python(program, PYTHONPATH=str(job.folder))
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (0, "True\n", 1)
    assert "_take_model_step" in done.stderr


def test_a_projects_older_copy_of_ciuic_progress_turns_nothing_off(job):
    added_since = "_Capability, _StopVote, _TrainerEvents, _default_store, _offer, _step_on"
    job.write("ciuic_progress.py", (job.hook / "ciuic_progress.py").read_text() + f"\ndel {added_since}\n")
    program = """
        import ciuic_progress, torch

        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        page = ciuic_progress.page_from_environment()
        for step in range(3):
            page.mark(step=step, phase=ciuic_progress.Phase.FORWARD)
            (model(torch.ones(1)).sum() * (1 if step < 2 else float("nan"))).backward()
            optimizer.step()
        print(ciuic_progress.__file__)
    """
    done = job.python(program)
    assert (done.stderr, done.stdout) == ("", f"{job.folder}/ciuic_progress.py\n")
    (record,) = job.records()
    assert (record.source, record.numerics["what"], record.numerics["step"]) == (Source.PROGRAM, "weights", 3)
