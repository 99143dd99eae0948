"""What the hook concludes from the numbers of a plain loop."""

import sys
import textwrap

import pytest

from ciuic_hook.shared.saves.protection import stamp
from ciuic_progress import ExitCode
from tests.gpu import device

LOOP = """
import torch
from ciuic_hook.runtime.numerics import watch

watch.stops = True
model = torch.nn.Linear(64, 64, device="{device}")
inputs = torch.ones(2, 64, device="{device}")
optimizer = torch.optim.AdamW(model.parameters())


def train(steps, factor=1.0):
    for _ in range(steps):
        optimizer.zero_grad()
        (model(inputs).square().mean() * factor).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
"""
slow = pytest.mark.slow


def run(job, text, on="cpu", **variables):
    done = job.python(LOOP.format(device=on) + textwrap.dedent(text), **variables)
    assert " is off" not in done.stderr
    return done, job.records()[0].numerics


@pytest.mark.parametrize(
    "save",
    [
        "torch.save(model.state_dict(), 'saved')",
        pytest.param(
            "from safetensors.torch import save_file; save_file(model.state_dict(), 'saved')", marks=slow
        ),
        pytest.param(
            "import torch.distributed.checkpoint as dcp; dcp.save(model.state_dict(), checkpoint_id='saved')",
            marks=slow,
        ),
    ],
)
def test_a_weight_that_no_loss_shows_is_found_before_it_is_saved(job, save):
    program = f"""
        train(5)
        model.bias.data[3] = torch.inf
        try:
            {save}
        finally:
            open('saved', 'w')
    """
    done, report = run(job, program)
    assert done.returncode == ExitCode.NUMERICS
    assert (report["what"], report["step"]) == ("weights", 5)
    assert not (job.folder / "saved").exists()


HEALTHY = {
    "a mask of infinity, and NaN that is never used": """
        extra = [torch.nn.Parameter(torch.full((4,), value)) for value in (-torch.inf, torch.nan)]
        optimizer = torch.optim.AdamW([*model.parameters(), *extra])
        train(5)
    """,
    "weights whose squares overflow": """
        optimizer = torch.optim.SGD([*model.parameters(), torch.nn.Parameter(torch.full((9,), 6e4).half())])
        train(5)
    """,
    "a probe that diverges": """
        train(5)
        probe = torch.nn.Linear(2, 1)
        other = torch.optim.SGD(probe.parameters(), lr=1e30)
        for _ in range(5):
            probe(torch.ones(2)).square().sum().backward()
            other.step()
        assert not probe.weight.isfinite().all()
        train(5)
    """,
    "an overflow that the scaler skips": """
        scaler = torch.amp.GradScaler("cpu")
        for step in range(6):
            optimizer.zero_grad()
            scaler.scale(model(inputs).square().mean() * (torch.inf if step == 2 else 1)).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
    """,
    "a batch that the program skips": """
        train(3)
        (model(inputs).sum() * torch.nan).backward()
        train(3)
    """,
    "a program that reloads by itself": """
        import copy
        train(3)
        states = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(2, torch.nan)
        model.load_state_dict(states[0])
        optimizer.load_state_dict(states[1])
        train(5)
    """,
    "a sweep that gives up a trial": """
        train(1, torch.nan)
        model = torch.nn.Linear(64, 64)
        optimizer = torch.optim.AdamW(model.parameters())
        train(5)
    """,
    "a compiled step": """
        torch.compile(train, backend="aot_eager")(3)
        train(2)
    """,
    "pickled functions, and a child process": """
        import multiprocessing, pickle
        train(2)
        for function in (torch.save, torch.nn.utils.clip_grad_norm_, torch.autograd.backward):
            assert pickle.loads(pickle.dumps(function)) is function
        child = multiprocessing.get_context("fork").Process(target=torch.save, args=(inputs, "child"))
        child.start()
        child.join()
        assert child.exitcode == 0
    """,
}


@slow
@pytest.mark.parametrize("case", HEALTHY)
def test_a_healthy_program_is_left_alone(job, case):
    done, report = run(job, textwrap.dedent(HEALTHY[case]) + "torch.save(model.state_dict(), 'saved')")
    assert done.returncode == 0, done.stderr
    assert report["files"][-1] == stamp(str(job.folder / "saved"))
    assert not report.get("ongoing")
    assert bool(report.get("abandoned")) == ("sweep" in case)


@slow
def test_a_norm_that_is_not_finite_is_reported_although_the_loss_is(job):
    program = """
        train(3)
        handle = model.bias.register_hook(lambda gradient: gradient * torch.inf)
        model(inputs).sum().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.zero_grad()
        optimizer.step()
    """
    done, report = run(job, program)
    assert (done.returncode, report["what"], report["step"]) == (0, "norm", 4)


@slow
def test_a_failing_check_turns_the_watch_off_and_training_goes_on(job):
    program = "torch.aminmax = None\ntrain(3, torch.nan)\ntorch.save(model.state_dict(), 'saved')"
    done = job.python(LOOP.format(device="cpu") + program)
    assert (done.returncode, done.stderr.count("watching for NaN")) == (0, 1)
    assert not job.records()[0].numerics


@slow
def test_nan_on_a_gpu_is_found_without_waiting_for_the_device_in_a_healthy_step(job):
    program = """
        from tests.gpu.simulated import trace
        train(20)
        trace.record("end", "of the healthy steps")
        train(20, torch.nan)
        print("went on")
    """
    done, report = run(job, program, "cuda", **device.ENVIRONMENT, **{device.TRACE: str(job.folder)})
    assert (done.returncode, done.stdout, report["step"]) == (ExitCode.NUMERICS, "", 21)
    trace = device.Trace(job.folder)
    healthy = trace.events[: trace.events.index(trace.select("end")[0])]
    assert len(healthy) == 20  # torch's own, in `clip_grad_norm_`
    assert not any("ciuic_hook/" in (site := event["site"]) and "/adapters/" not in site for event in healthy)
    assert not trace.select("hazard")


@slow
def test_a_shard_of_fsdp_is_checked(job):
    program = """
        from torch.distributed.fsdp import fully_shard
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
        optimizer = torch.optim.AdamW(fully_shard(model).parameters())
        train(3)
        torch.save({name: value.full_tensor() for name, value in model.state_dict().items()}, "gathered")
        train(3, torch.nan)
    """
    done, report = run(job, program)
    assert report["sharded"]
    assert "files" not in report  # another rank's shard may have been NaN
    assert (done.returncode, report["what"], report["step"]) == (ExitCode.NUMERICS, "weights", 4)


@slow
def test_lightning_may_diverge_while_it_looks_for_a_learning_rate(job):
    program = """
        import lightning.pytorch as pl

        class Module(pl.LightningModule):
            lr = 0.001

            def training_step(self, batch):
                losses.append(self.model(batch).square().mean())
                return losses[-1]

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), lr=self.lr)

        module, losses, data = Module(), [], torch.utils.data.DataLoader(torch.ones(200, 64))
        module.model = model
        trainer = pl.Trainer(accelerator="cpu", max_steps=30, logger=False)
        pl.tuner.Tuner(trainer).lr_find(
            module, data, max_lr=1e30, num_training=20, early_stop_threshold=None, update_attr=False
        )
        assert losses[-1].isnan()
        trainer.fit(module, data)
        assert losses[-1].isfinite()
    """
    done = job.run(sys.executable, job.write("main.py", LOOP.format(device="cpu") + textwrap.dedent(program)))
    assert done.returncode == 0, done.stderr
    assert "what" not in job.records()[0].numerics


@slow
def test_a_file_from_another_thread_is_not_vouched_for_and_steps_go_on_with_a_new_optimizer(job):
    program = """
        from concurrent.futures import ThreadPoolExecutor
        train(10)
        ThreadPoolExecutor().submit(torch.save, model.state_dict(), "saved").result()
        optimizer = torch.optim.AdamW(model.parameters())
        train(4)
        train(9, torch.nan)
    """
    _, report = run(job, program)
    assert (report["step"], report.get("files")) == (15, None)


@slow
def test_a_training_that_ends_in_nan_fails_although_its_optimizer_is_gone(job):
    program = """
        train(5)
        train(1, torch.nan)
        optimizer = torch.optim.AdamW(torch.nn.Linear(64, 64).parameters())
    """
    done, report = run(job, program)
    assert (done.returncode, report["step"]) == (ExitCode.NUMERICS, 6)


@slow
def test_steps_that_a_scaler_skips_are_counted(job):
    program = """
        train(2)
        scaler = torch.amp.GradScaler("cpu")
        for _ in range(12):
            scaler.scale(model(inputs).sum() * torch.inf).backward()
            scaler.step(optimizer)
            scaler.update()
        torch.save(model.state_dict(), "saved")
    """
    done, report = run(job, program)
    assert (done.returncode, report["what"], report["count"]) == (0, "loss", 12)


SWEEP = """
from ciuic_hook.runtime.numerics import NanMonitor
NanMonitor._await_restart = lambda _: print("waits for a restart")
watch.trials_may_diverge, kept = True, []

def fresh(width=64):
    global model, optimizer
    kept.append((model, optimizer))
    model = torch.nn.Linear(64, width, device=inputs.device)
    optimizer = torch.optim.AdamW(model.parameters())
"""
ONE_TRAINING = {
    "a later stage": "train(5); del optimizer; optimizer = torch.optim.SGD(model.parameters())",
    "two optimizers in their first step": """
        fresh()
        pair, (model, optimizer) = (model, optimizer), kept[0]
        train(1)
        model, optimizer = pair
    """,
    "a second optimizer that joins later": """
        train(5); fresh(); train(2); fresh()
        for model, optimizer in kept:
            train(1)
    """,
    "a model that was never trained": "fresh(); train(5)",
}


@slow
@pytest.mark.parametrize("case", ONE_TRAINING)
def test_one_training_is_not_taken_for_a_sweep(job, case):
    done, report = run(job, SWEEP + textwrap.dedent(ONE_TRAINING[case]) + "\ntrain(9, torch.nan)")
    assert (done.returncode, done.stdout, report["ongoing"]) == (0, "waits for a restart\n", True)


@slow
@pytest.mark.parametrize(
    ("then", "on"), [("fresh(2)", "cpu"), ("model, optimizer = kept[0]", "cpu"), ("fresh()", "cuda")]
)
def test_a_diverged_trial_that_stays_in_memory_casts_no_doubt_on_what_follows(job, then, on):
    program = f"train(5); fresh(); train(9, torch.nan); {then}; train(5); torch.save(inputs, 'saved')"
    done, report = run(job, SWEEP + program, on, **(device.ENVIRONMENT if on == "cuda" else {}))
    assert (done.returncode, report["step"], report["abandoned"]) == (0, 6, True)
    assert not done.stdout
    assert report["files"] == [stamp(str(job.folder / "saved"))]
