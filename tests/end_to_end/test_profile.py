"""`ciuic profile` of unchanged programs."""

import gzip
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic_progress import Phase, ProgressRecord

PYTHON = (sys.executable,)
TORCHRUN = (*PYTHON, "-m", "torch.distributed.run")
TWO = (*TORCHRUN, "--standalone", "--nproc_per_node=2")
HELD = 8  # complete steps when the order arrives


class Job:
    """Held in step 9. It is held again at `last`, since a summary needs the agent."""

    def __init__(self, harness, launcher, *arguments, ranks=1, settings=(), last=20):
        self.harness, self.command = harness, (*launcher, "train.py", *arguments)
        harness.add("profiled_loop.py")
        harness.add("slow_loop.py", "slow_loop.py")
        self.gate, self.last = harness.gate(HELD), harness.gate(last)
        self.run = harness.run(*self.command, settings=settings)
        harness.supervise()
        self.run.wait(lambda: self.gate.arrivals() == ranks, "all ranks at the gate")
        self.run.wait(lambda: "profiles" in self.run.status()["capabilities"], "the capability")
        self.run.wait_for_state("running")
        self.run.settle()

    def ask(self, *options, ranks=1):
        """Lets the program go on once the order has reached the ranks. Returns the command's future."""
        pool = ThreadPoolExecutor()
        asked = pool.submit(self.harness.ciuic, "profile", self.run.id, *options, check=False)
        pool.shutdown(wait=False)
        self.run.wait(lambda: asked.done() or self._ordered() == ranks, "the order on the pages")
        self.gate.open()
        return asked

    def finish(self):
        self.last.open()
        self.run.wait_for_end()
        history = self.run.history()
        assert (history.at, history.stalls) == ((1, 1), ())
        assert "is off" not in self.run.log()

    def _ordered(self):
        count = 0
        for path in page_directory(self.run.directory, 1, 1).glob("*.times"):
            with closing(ProgressRecord(path.with_suffix(""))) as page:
                count += bool(page.orders()[1].get("profile"))
        return count


def summaries(asked):
    done = asked.result()
    assert done.returncode == 0, done.stderr
    [profile] = json.loads(done.stdout)["profiles"]
    for rank in profile["ranks"]:
        assert rank["timing"], rank["error"]
        regions = {region["name"]: region["seconds"] for region in rank["timing"]["regions"]}
        regions.pop("save", None)  # a snapshot, which is due by the clock
        assert set(regions) == {"data", "forward", "backward", "optimizer", "rest"}
        assert regions["forward"] >= 0.02, "the model sleeps so long"
        assert regions["backward"] >= 0.04
        assert rank["first_step"] == HELD + 3, "after the held step and one that warms up"
    return profile["ranks"]


def test_a_plain_loop_is_profiled_and_trains_as_without_it(harness):
    job = Job(harness, TWO, "plain", "steps=24", ranks=2)
    refused = harness.ciuic("profile", job.run.id, "--ranks=2", check=False)
    assert (refused.returncode, "from 0 to 1" in refused.stderr) == (1, True)
    found = summaries(job.ask("--steps=2", "--ranks=0,1", "--json", ranks=2))
    assert [(rank["rank"], rank["steps"]) for rank in found] == [(0, 2), (1, 2)]
    trace = json.loads(gzip.decompress(Path(found[1]["trace"]).read_bytes()))
    assert sum(event.get("name") == "ciuic.optimizer" for event in trace["traceEvents"]) == 2
    assert "rank 1, steps 11-12" in harness.ciuic("profile", job.run.id, "--show").stdout
    assert {worker.phase for worker in job.run.workers().values()} <= {Phase.UNKNOWN, Phase.START}
    job.finish()
    control = harness.control(*job.command)
    assert (harness.project / "weights.txt").read_text() == (control / "weights.txt").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bare", "keep", "trainer", "accelerate", "deepspeed", "lightning"])
def test_every_kind_of_program_is_profiled(harness, kind):
    pytest.importorskip("lightning" if kind == "lightning" else "torch")
    ranks = 1 if kind in {"bare", "keep"} else 2
    job = Job(harness, PYTHON if ranks == 1 else TWO, kind, "steps=24", ranks=ranks)
    assert [(rank["rank"], rank["steps"]) for rank in summaries(job.ask("--json"))] == [(0, 3)]
    job.finish()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "trainer"])
def test_a_long_export_on_another_node_is_no_stall_and_is_not_learned(harness, kind):
    settings = ["job.nodes=2", "job.launch=node"]
    job = Job(harness, (*TORCHRUN, "--nproc_per_node=1"), kind, "steps=24", ranks=2, settings=settings)
    export = harness.gate(0, "export")
    asked = job.ask("--ranks=1", "--json")
    job.run.wait(export.arrivals, "the export")
    job.run.settle()
    before = [beat.usual for beat in job.run.heartbeats()]
    longest = max((seconds for usual in before for seconds in usual.values()), default=0.0)
    job.run.wait(lambda: job.run.workers()[0].idle_s > longest + 3, "the longest wait so far")
    assert job.run.workers()[1].phase is Phase.PROFILE
    export.open()
    assert [rank["rank"] for rank in summaries(asked)] == [1]
    job.run.settle()
    assert all(seconds < longest + 3 for beat in job.run.heartbeats() for seconds in beat.usual.values())
    job.finish()


@pytest.mark.slow
@pytest.mark.parametrize("options", [["own=2"], ["own=2", "waits=1"], [f"own={HELD + 3}"]], ids=" ".join)
def test_the_programs_own_profiler_comes_first(harness, options):
    job = Job(harness, PYTHON, "plain", "steps=24", *options)
    done = job.ask().result()
    assert (done.returncode, "runs its own torch profiler" in done.stderr) == (1, True), done.stderr
    job.finish()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "keep"])
def test_a_training_that_ends_first_completes(harness, kind):
    job = Job(harness, PYTHON, kind, f"steps={HELD + 4}")
    done = job.ask("--steps=10").result()
    assert (done.returncode, "before the profile was done" in done.stderr) == (1, True), done.stderr
    job.finish()
