"""A profile that cannot be completed leaves the training and torch's profiler as they were."""

import json
import sys

import pytest

PROGRAM = """
    import json, torch
    from ciuic_hook import this_process
    from ciuic_hook.adapters.torch import profiles
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(torch.ones(4, 2))

    def train():
        for batch in loader:
            model(batch).sum().backward()
            optimizer.step()

    def profile(trace, steps, then=lambda: None):
        rank = this_process.current()
        rank.page.give_orders({"profile": {"steps": steps, "trace": trace}})
        train()
        then()
        assert not torch.autograd._profiler_enabled()
        print(open(rank.record.page + ".profile").read())

    def evaluate_for_long():
        profiles.profiler._capture.stepped_at -= 1e4
        with torch.no_grad():
            list(loader)

    train()
    profile("main.py/trace.json", 1)
    profile("late.json", 10, evaluate_for_long)
    profile("./trace.json", 1)
"""


@pytest.mark.slow
def test_the_next_profile_works_after_an_unwritable_trace_and_a_long_evaluation(job):
    done = job.run(sys.executable, job.write("main.py", PROGRAM))
    assert done.returncode == 0, done.stderr
    unwritable, late, complete = map(json.loads, done.stdout.splitlines())
    assert unwritable["error"].startswith("FileExistsError")
    assert late["error"] == "no_step"
    assert ("error" in complete, (job.folder / "trace.json").exists()) == (False, True)
