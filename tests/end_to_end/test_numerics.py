"""Bad data and bad devices, with the real trainer and a real supervisor."""

import json
from itertools import product
from pathlib import Path

import pytest

from ciuic.formats.journal.events import BoundsSet, Finding, GenerationResumed, GenerationWent, Judged
from ciuic.formats.protocol.control import read_control
from ciuic.formats.protocol.metrics import merged
from tests.matrix import cases
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]

STEPS, BATCH = 30, 16
BAD = (10 * BATCH, 11 * BATCH)  # the data of step 11
SETTINGS = (
    f"run.steps={STEPS}",
    "checkpoint.interval_steps=4",
    "checkpoint.memory_interval_steps=1",
    "data.evaluate_interval_steps=0",
    'schedule={kind="constant"}',
)


def positions(run) -> list[tuple[int, int]]:
    return [tuple(row["positions"]) for row in merged(run.directory).values()]


def fault(kind: str, where: str, folder: Path, step: int = 11) -> str:
    value = json.dumps(f"{kind} {step} {where} {folder / 'fault'}")
    return f"job.environment.FAULT={value}"


def of_kind(run, kind: type) -> list:
    return [body for body in run.events() if type(body) is kind]


def answers(run) -> list[str]:
    return [body.limits.get("replay", body.cause) for body in of_kind(run, Judged)]


def alerted(harness, words: str) -> None:
    wait_for(lambda: any(words in text for text in harness.bot.texts()), 90, harness.bot.texts)


def test_a_nan_rolls_back_and_its_data_is_jumped_for_good(harness, train, tmp_path: Path) -> None:
    gate = harness.gate(20)  # long after: a resume of another kind
    run = train(*SETTINGS, fault("poison", "RANK=1", tmp_path), patch="faults")
    harness.supervise()
    run.wait_at(gate, ranks=2)
    gate.kill(rank=1)
    run.wait_for_end()

    judged = of_kind(run, Judged)
    assert answers(run) == ["again", "data", "signal"]
    assert "rank 1" in judged[0].reason
    assert [(body.max_step, body.skip_windows) for body in of_kind(run, BoundsSet)] == [(-1, (BAD,))]
    resumed = [(body.step, body.tier) for body in of_kind(run, GenerationResumed)]
    assert resumed[:2] == [(0, ""), (8, "disk")]
    assert resumed[2] in {(9, "memory"), (10, "memory")}
    assert resumed[3][0] >= judged[2].step - 1
    control = read_control(run.directory)
    assert control is not None
    assert control.skip_windows == (BAD,)

    wanted = [(step * BATCH, (step + 1) * BATCH) for step in range(STEPS + 1) if step != 10]
    assert positions(run) == wanted
    assert all(row["loss"] is not None for row in merged(run.directory).values())
    alerted(harness, "结论：数据问题")
    assert "samples skipped: [160, 176)" in harness.ciuic("status", run.id, "--lang", "en").stdout


def on_nodes(stage: int, nodes: int, spares: int) -> tuple[str, ...]:
    shape = (f"job.nodes={nodes}", "job.ranks_per_node=1", f"job.spare_nodes={spares}")
    batch = (f"batch.global_batch_size={8 * nodes}", "run.steps=16")
    return (*SETTINGS, *shape, *batch, f"deepspeed.zero_stage={stage}", 'alerts.wecom.language="en"')


# Fault: the supervisor's answers, its findings, whether the node stays, and the verdict in the alert.
VERDICTS = {
    "flip": ([], ["transient"], True, "verdict: transient fault"),
    "flip-weight": (["again"], ["transient"], True, "verdict: transient fault"),
    "flip-optimizer": (["again", "earlier"], ["transient"], True, "verdict: transient fault"),
    "nan": (["again", "spare"], ["node"], False, "verdict: faulty node"),
    "poison": (["spare", "data"], [], False, "verdict: the data"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "kind"), list(product([1, 2, 3], VERDICTS)))
def test_only_a_failure_that_follows_the_data_skips_it(harness, train, tmp_path: Path, stage, kind) -> None:
    step = 8 if kind == "flip-optimizer" else 11  # that flip is saved in a checkpoint
    run = train(*on_nodes(stage, 2, 1), fault(kind, "NODE_OF=1", tmp_path, step), patch="faults")
    harness.supervise()
    run.wait_for_end()
    steps, results, stays, verdict = VERDICTS[kind]
    node = of_kind(run, GenerationWent)[0].members[1]
    assert answers(run) == steps
    assert [(body.result, body.nodes) for body in of_kind(run, Finding)] == [(r, (node,)) for r in results]
    assert (node in of_kind(run, GenerationWent)[-1].members) == stays
    assert (BAD not in positions(run)) == (kind == "poison")
    alerted(harness, verdict)


@pytest.mark.alone  # its four nodes share one session, and so one share of the CPU
@pytest.mark.parametrize(("stage", "begins"), cases([(1, 11), (2, 11), (3, 11), (2, 1)], default=[(2, 11)]))
def test_a_node_with_wrong_results_is_replaced_and_its_steps_are_redone(
    harness, train, tmp_path: Path, stage, begins
) -> None:
    checks = (
        "numerics.cross_check_interval_steps=7",
        "checkpoint.keep_last=2",
    )
    run = train(
        *on_nodes(stage, 3, 1), *checks, fault("wrong", "NODE_OF=1", tmp_path, begins), patch="faults"
    )
    harness.supervise()
    run.wait_for_end("completed", 240)
    assert answers(run) == ["mismatch"]
    node = of_kind(run, GenerationWent)[0].members[1]
    assert set(of_kind(run, GenerationWent)[-1].members) == set("0123") - {node}
    assert [body.step for body in of_kind(run, GenerationResumed)] == [0, 4 if begins > 7 else 0]
    assert positions(run) == [(step * 24, (step + 1) * 24) for step in range(16)]
    alerted(harness, f"rank 1 (node {node}) repeatedly computed other results")


@pytest.mark.slow
def test_two_ranks_that_differ_stop_the_run(harness, train, tmp_path: Path) -> None:
    checks = "numerics.cross_check_interval_steps=7"
    run = train(*on_nodes(2, 2, 0), checks, fault("wrong", "CIUIC_NODE=1", tmp_path), patch="faults")
    harness.supervise()
    run.wait_for_end("failed")
    assert (answers(run), len(of_kind(run, GenerationWent))) == (["mismatch"], 1)
    assert [body.max_step for body in of_kind(run, BoundsSet)] == [7]
    alerted(harness, "no majority shows which is right")


@pytest.mark.slow
def test_on_request_wrong_results_are_alerted_once_and_shown_by_status(
    harness, train, tmp_path: Path
) -> None:
    checks = ("numerics.cross_check=alert", "numerics.cross_check_interval_steps=2")
    run = train(*on_nodes(2, 3, 0), *checks, fault("wrong", "CIUIC_NODE=2", tmp_path), patch="faults")
    harness.supervise()
    run.wait_for_end()
    assert (answers(run), [body.nodes for body in of_kind(run, Finding)]) == ([], [("2",)])
    assert "not verified" in run.status()["reason"]
    assert "evaluate the model" in harness.ciuic("status", run.id, "--lang", "en").stdout
    alerted(harness, "Steps after 10 are not verified")
    assert "Steps after 10 are not verified" in harness.ciuic("export", run.id, "--lang", "en").stderr
    notices = json.loads(harness.ciuic("report", run.id, "--json").stdout)["notices"]
    assert [item["verdict"] for item in notices if item["cause"] == "integrity"] == ["mismatch"]
    assert "第 10 步之后的训练未经验证" in "".join(
        harness.ciuic("status", run.id, "--lang", "zh").stdout.splitlines()
    )
