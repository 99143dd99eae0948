"""How late news reach other nodes, by threads that stand for nodes; judged in tables."""

import threading
from pathlib import Path

import pytest

from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.write_visibility import (
    Step,
    VisibilitySeen,
    judge_news,
    measure_news,
    probe_news,
    step_of,
)

TASK = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_NODEID": "1",
    "SLURM_LOCALID": "0",
}


def test_only_one_task_a_node_of_a_step_over_several_nodes_takes_part() -> None:
    assert step_of(TASK) == Step(name="7-0", node=1, nodes=2)
    assert step_of({**TASK, "SLURM_LOCALID": "1"}) is None
    assert step_of({**TASK, "SLURM_STEP_NUM_NODES": "1"}) is None
    assert step_of({name: value for name, value in TASK.items() if name != "SLURM_STEP_ID"}) is None, (
        "a batch script"
    )
    assert step_of({}) is None


def test_without_other_nodes_it_says_how_to_measure(tmp_path: Path) -> None:
    [found] = probe_news(tmp_path / "to" / "come", {})
    assert (found.state, "srun -N2" in found.what) == (State.SKIPPED, True)


def test_nodes_answer_one_another_and_leave_nothing_behind(tmp_path: Path) -> None:
    seen: dict[int, VisibilitySeen] = {}

    def node(number: int) -> None:
        seen[number] = measure_news(tmp_path, Step(name="7-0", node=number, nodes=3))

    threads = [threading.Thread(target=node, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert [len(seen[number].taken_s) for number in range(3)] == [5, 5, 5]
    assert not any(found.silent for found in seen.values())
    assert not [*tmp_path.iterdir()]


def test_a_node_with_another_directory_is_named(tmp_path: Path) -> None:
    seen = measure_news(tmp_path, Step(name="7-0", node=0, nodes=3), limit_s=0.2)
    assert seen.silent == (1, 2)
    found = judge_news(seen)
    assert (found.state, "1, 2" in found.what, "mount" in found.fix) == (State.FAIL, True, True)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("taken", "state"), [((0.1, 3.0), State.OK), ((0.1, 40.0), State.WARN), ((), State.WARN)]
)
def test_late_news_are_a_warning(taken: tuple[float, ...], state: State) -> None:
    found = judge_news(VisibilitySeen(nodes=2, taken_s=taken))
    assert (found.state, bool(found.fix)) == (state, state is State.WARN)
