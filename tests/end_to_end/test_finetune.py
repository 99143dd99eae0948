"""The README's fine-tuning job: chat JSONL, a published model, a stock DeepSpeed JSON, a killed rank, an export."""

import json
import shutil
from itertools import product

import pytest

from ciuic.config import hub, load
from ciuic.formats.journal.events import CheckpointSeen, GenerationResumed, Judged
from tests.cluster.conftest import running
from tests.cluster.slurm_cluster import Cluster, missing_programs
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.conftest import RECIPE
from tests.matrix import cases
from tests.trainer.tiny_published import model_folder
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(1800)]

PUBLISHED = "HuggingFaceTB/SmolLM2-135M-Instruct"
EXAMPLE = RECIPE.with_name("example-chat.jsonl")
FINETUNE = RECIPE.with_name("finetune-local.toml")


@pytest.fixture
def job_settings(executor):
    if executor == "local":
        yield ()
    elif missing_programs():
        pytest.skip("Slurm is not installed")
    else:
        with running(Cluster.up):
            yield ("job.executor=slurm", "job.nodes=2", "job.ranks_per_node=1", "supervisor.queue_s=1.0")


def answers(folder, conversations):
    """What the exported model replies to each question, up to its own stop token."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    for messages in conversations:
        prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True, return_tensors="pt")
        tokens = model.generate(**prompt, max_new_tokens=60, do_sample=False)
        yield tokenizer.decode(tokens[0, prompt["input_ids"].shape[1] :], skip_special_tokens=True)


@pytest.mark.parametrize(
    ("model", "executor"),
    cases(product(["tiny", PUBLISHED], ["local", "slurm"]), default=[("tiny", "local")]),
)
def test_a_killed_run_recovers_exactly_and_its_export_answers_as_taught(
    job_settings, harness, warm, tmp_path, model
):
    data, source, export = tmp_path / "data", tmp_path / "chat.jsonl", tmp_path / "export"
    lines, settings = EXAMPLE.read_text().splitlines(), [*job_settings, f"data.path={data}"]
    if model == "tiny":  # random weights: fewer answers, more steps
        lines, model = lines[:2], str(model_folder(tmp_path / "model", hidden_size=64))
        settings += [
            f"model.init_from={model}",
            "run.steps=70",
            "optimizer.lr=0.01",
        ]
    else:  # the harness gives its processes no HTTPS, so they find the model in the cache
        hub.resolve(model, weights=True)
    source.write_text("\n".join(lines))
    harness.ciuic(
        "trainer", "prepare-data", data, "--source", source, "--tokenizer", model, "--validation", "0"
    )
    harness.supervise()
    saved = load(FINETUNE, settings).checkpoint.interval_steps
    gate = harness.gate(saved + 2)
    run = harness.train(FINETUNE, *settings, "alerts.wecom.language=zh")
    gate.wait(ranks=2, seconds=400)
    run.wait_at(gate, ranks=2)
    run.wait(lambda: run.events(CheckpointSeen), "the checkpoint")
    gate.kill(rank=1)
    run.wait_for_end("completed", 700)
    assert [(body.verdict, body.suspects[0]) for body in run.events(Judged)] == [("crashed", 1)]
    assert run.events(GenerationResumed)[-1].step >= saved
    assert run.losses() == undisturbed_losses(run.directory, warm, tmp_path)
    wait_for(
        lambda: any(run.id in text and "rank 1：进程被信号杀死" in text for text in harness.bot.texts()),
        60,
        "the alert",
    )

    harness.ciuic("export", run.id, "--out", export)
    conversations = [json.loads(line)["messages"] for line in lines]
    assert list(answers(export, conversations)) == [messages[-1]["content"] for messages in conversations]
    shutil.rmtree(run.directory.checkpoints)  # gigabytes with the published model
