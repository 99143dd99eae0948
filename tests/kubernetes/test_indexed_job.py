"""configs/kubernetes-job.yaml on a real cluster. Kubernetes replaces the pods."""

import json
import os
import shlex
import sys

import pytest

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import read_control
from tests import storage
from tests.harness.harness import TORCHRUN
from tests.kubernetes.job import Job, with_node_files
from tests.kubernetes.run import CHECKOUT, IMAGE, INSIDE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(INSIDE not in os.environ, reason="runs in make test-kubernetes"),
]


@pytest.fixture
def job(harness):
    with Job(harness) as made:
        yield made


def from_guide(verb):
    lines = (CHECKOUT / "docs/en/docker-and-kubernetes.md").read_text().replace("IMAGE", IMAGE).splitlines()
    return shlex.split(next(line for line in lines if line.startswith(f"kubectl {verb} ")))[1:]


def losses(folder):
    return [line for line in (folder / "events").read_text().splitlines() if line.startswith("loss")]


def undisturbed(harness):
    return harness.control(sys.executable, *TORCHRUN, "train.py")


def release_after_request_to_save(job, gate):
    job.wait(lambda: read_control(job.run.directory).phase == "save", "the request to save")
    sequence = max(beat.sequence for beat in job.run.heartbeats())
    job.wait(
        lambda: max(beat.sequence for beat in job.run.heartbeats()) > sequence + 3, "the agents' next polls"
    )
    gate.open()


def test_a_killed_rank_a_killed_container_and_an_eviction_leave_the_model_of_an_undisturbed_run(harness, job):
    harness.add("snapshot_trainer.py")
    first, second, third = map(harness.gate, (4, 8, 14))
    job.set("checkpoint.memory_interval_steps=1", "alerts.wecom.language=en")
    job.apply()
    job.reach(first)
    job.kill_rank(first, 1)
    first.open()

    job.reach(second)
    job.wait(lambda: job.run.events(ev.Recovered), "the recovery")
    job.kill_container(0)  # the master gets another address
    second.open()

    job.reach(third)
    job.wait(lambda: len(job.run.events(ev.Recovered)) == 2, "the second recovery")
    job.evict(1)
    release_after_request_to_save(job, third)
    assert job.result().startswith("Complete")

    control, weights = undisturbed(harness), "out/checkpoint-24/model.safetensors"
    assert (harness.project / weights).read_bytes() == (control / weights).read_bytes()
    assert list(dict.fromkeys(losses(harness.project))) == losses(control)
    assert [item.cause for item in job.run.events(ev.Judged)] == ["signal", "node-failure"]
    assert [item.warm for item in job.run.events(ev.GenerationWent)][:2] == [False, True]
    resumes = job.run.events(ev.GenerationResumed)[-3:]
    assert [item.tier for item in resumes] == ["memory", "peer", "disk"]
    assert resumes[-1].step > third.step
    assert job.status()["failed"] == 1, "an eviction is no failure"
    alerts = "".join(harness.bot.texts())
    assert (alerts.count("Action:"), alerts.count("paused by SIGTERM")) == (2, 1)


def test_suspending_the_job_repeats_no_step_and_the_annotation_replicates_checkpoints(harness, job, tmp_path):
    from obstore.store import S3Store

    harness.add("snapshot_loop.py")
    gate, endpoint = harness.gate(7), job.enter_context(storage.server(tmp_path / "store"))
    job.template["metadata"] = {"annotations": {"ciuic.io/checkpoint-path": "s3://bucket/team"}}  # no label
    job.set(f"mirror.endpoint={job.exposed(endpoint)}")
    job.apply()
    job.reach(gate)
    job.kubectl("patch", "job", "sft", "--patch", '{"spec": {"suspend": true}}')
    release_after_request_to_save(job, gate)
    job.wait(lambda: not job.pods(), "the end of all pods")
    job.kubectl("patch", "job", "sft", "--patch", '{"spec": {"suspend": false}}')
    assert job.result().startswith("Complete")
    assert "failed" not in job.status()

    keys = {name.lower(): value for name, value in storage.CREDENTIALS.items()}
    bucket = S3Store("bucket", endpoint=endpoint, client_options={"allow_http": True}, **keys)
    names = [item["path"] for item in bucket.list("team").collect()]
    assert any("24/" in name for name in names), names

    job.apply()
    assert job.result().startswith("Complete")
    assert losses(harness.project) == losses(undisturbed(harness))


def test_a_pause_and_a_changed_command_fail_the_job_and_resume_continues_it(harness, job):
    harness.add("snapshot_loop.py")
    gate = harness.gate(7)
    job.apply()
    job.kubectl(*from_guide("wait"))
    job.reach(gate)
    assert "sft" in job.kubectl("exec", "job/sft", "--", "ciuic", "status")
    job.kubectl("exec", "job/sft", "--", "ciuic", "pause", "sft", "--wait=0", check=False)
    release_after_request_to_save(job, gate)
    assert "exit code 77 matching FailJob" in job.result()

    job.container["args"].append("--lr=2")
    job.apply()
    assert "exit code 78 matching FailJob" in job.result()

    job.kubectl(*from_guide("delete"))
    words = from_guide("run")
    at = next(index for index, word in enumerate(words) if word.startswith("--overrides="))
    pod = json.loads(words[at].partition("=")[2])
    with_node_files(pod["spec"])
    words[at] = f"--overrides={json.dumps(pod)}"
    job.kubectl(*words, f"--set=job.command={json.dumps(job.container['args'][1:])}")
    job.apply()
    assert job.result().startswith("Complete")
    assert losses(harness.project) == losses(undisturbed(harness))


def test_with_the_watchdog_label_off_only_kubernetes_restarts_the_program(harness, job):
    harness.add("snapshot_loop.py")
    gate = harness.gate(12)
    job.template["metadata"]["labels"]["ciuic.io/watchdog"] = "false"
    job.apply()
    job.reach(gate)
    job.kill_rank(gate, 1)
    gate.open()
    assert job.result().startswith("Complete")
    assert not read_resolved(job.run.directory.config).metadata.watched
    assert (job.exit_codes(), harness.bot.texts()) == ([0, 0, 1, 1], [])
    assert list(dict.fromkeys(losses(harness.project))) == losses(undisturbed(harness))


def test_a_job_of_one_pod_continues_after_a_forced_deletion(harness, job):
    """The replacement starts while its predecessor may still run."""
    harness.add("snapshot_loop.py")
    gate = harness.gate(12, attempt=1)
    job.manifest["spec"].update(completions=1, parallelism=1)
    job.container["env"][0]["value"], job.container["args"][2] = "1", "--nproc_per_node=2"
    job.apply()
    job.reach(gate)
    job.kubectl("delete", "pod", job.pod(0), "--force", "--grace-period=0")
    assert job.result().startswith("Complete")
    assert list(dict.fromkeys(losses(harness.project))) == losses(undisturbed(harness))
    assert job.run.events(ev.GenerationResumed)[-1].step >= 10
