"""Step and loss of loops that no framework drives, and the names of their checkpoints."""

import json
import sys

import pytest

from ciuic_hook.adapters.common.save_on_request import renamer

LOOP = """
    import sys, types, torch
    from ciuic_hook import this_process
    from ciuic_hook.runtime.numerics import watch
    from ciuic_hook.adapters.common.steps import Steps, steps
    from ciuic_hook.runtime.step_reporter import StepReporter

    def case(name, body, kind=torch.optim.Adam):
        Steps.__init__(steps)
        StepReporter.holder, watch.resumed, steps.framework = None, False, "dcp"
        weight = torch.nn.Parameter(torch.ones(1))
        body(weight, kind([weight], lr=0.0))
        page = this_process.current().page.read()
        print(name, steps.step, *([page.step, round(page.loss, 3)] if StepReporter.holder else []))

    def plain(weight, optimizer):
        for _ in range(3):
            for part in (1, 2):
                (part * weight).sum().backward()
            optimizer.step()

    def dummy(weight, optimizer):
        weight.grad = torch.zeros(1)
        optimizer.step()
        plain(weight, optimizer)

    def scaled(weight, optimizer):
        scaler = torch.amp.GradScaler("cpu")
        for factor in (1, float("inf"), 5):
            optimizer.zero_grad()
            scaler.scale((factor * weight).sum()).backward()
            scaler.step(optimizer)
            scaler.update()

    def adversarial(weight, optimizer):
        other = torch.optim.Adam([torch.nn.Parameter(torch.ones(1))])
        for _ in range(3):
            for factor, item in ((2, optimizer), (7, other)):
                (factor * weight).sum().backward()
                item.step()

    def restored(weight, optimizer):
        zero = torch.zeros(1)
        optimizer.state[weight] = {"step": torch.tensor(50.0), "exp_avg": zero, "exp_avg_sq": zero.clone()}
        plain(weight, optimizer)

    def restarted(weight, optimizer):
        watch.resumed = True
        plain(weight, optimizer)

    def unsaved(weight, optimizer):
        steps.fresh = True
        restarted(weight, optimizer)

    def named(weight, optimizer):
        steps.load(None, "out/step-49")
        restored(weight, optimizer)

    def best(weight, optimizer):
        plain(weight, optimizer)
        steps.load(1)

    def logged(weight, optimizer):
        sys.modules["megatron"] = types.ModuleType("megatron")
        plain(weight, optimizer)

    for body in (plain, dummy, scaled, adversarial, restored, best):
        case(body.__name__, body)
    case("restarted", restarted, torch.optim.SGD)
    case("unsaved", unsaved)
    case("named", named)
    case("logged", logged)
"""


def test_steps_are_counted_as_the_program_counts_them_or_not_at_all(job):
    job.write("resume-n/secret", "")
    job.write("resume-n/settings", json.dumps({}))
    run = {"CIUIC_RUN_DIR": str(job.folder), "CIUIC_ATTEMPT": "1", "CIUIC_GENERATION": "1"}
    done = job.run(sys.executable, job.write("main.py", LOOP), **run)
    assert "ciuic: " not in done.stderr
    assert done.stdout.splitlines() == [
        "plain 3 3 3.0",
        "dummy 3 3 3.0",
        "scaled 3 3 5.0",
        "adversarial 3 3 2.0",
        "restored 53 53 3.0",
        "best 3 3 3.0",
        "restarted None",
        "unsaved 3 3 3.0",
        "named 52 52 3.0",
        "logged 3",
    ], done.stderr


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("step_20", "step_123"),
        ("checkpoint-000020", "checkpoint-000123"),
        ("latest", "latest"),
        *((name, None) for name in ("step_19", "epoch_20", "e1_step_20", "best", "best_20", "output")),
    ],
)
def test_only_a_name_that_says_the_step_is_continued(name, expected):
    rename = renamer(name, 20)
    assert (rename and rename(123)) == expected
