"""The cases and the scoring of benchmarks/slow_runs.py."""

import json
from collections import Counter
from itertools import product

import pytest

from benchmarks import slow_runs
from benchmarks.slow_runs import KINDS, TRUTH, Case, Verdict


@pytest.mark.parametrize("seed", range(4))
def test_forty_cases_have_every_fault_in_every_kind_of_program(seed):
    cases = slow_runs.draw(seed, 40)
    assert cases == slow_runs.draw(seed, 40) != slow_runs.draw(seed + 4, 40)
    assert {(case.kind, case.fault) for case in cases} == set(product(KINDS, TRUTH))
    assert [case.model for case in cases if case.fault == "healthy"] == ["compute"] * 8
    assert Counter(case.model for case in cases) == {"compute": 32, "sleep": 8}


@pytest.mark.parametrize(
    ("limited_by", "ranks", "right"),
    [
        ("data", [1], True),
        ("data", [0], False),
        ("data", [], False),
        ("compute", [1], False),
        (None, [], False),
    ],
)
def test_a_verdict_needs_the_phase_and_the_rank(limited_by, ranks, right):
    status = {"speed": {"limited_by": limited_by, "slow_ranks": ranks, "reason": ""}}
    assert slow_runs.ciuic_verdict(status).fits(Case(fault="one loader", rank=1)) == right


@pytest.mark.parametrize(
    ("findings", "case", "right"),
    [
        ({"INPUT_BOUND": 0, "INPUT_STRAGGLER": 1}, Case(fault="one loader", rank=1), True),
        ({"INPUT_BOUND": 1}, Case(fault="all loaders"), True),
        ({"STRAGGLER": 0}, Case(fault="slow rank", rank=0), True),
        ({"STRAGGLER": 0}, Case(fault="saves"), True),
        ({"RESIDUAL_HEAVY": 0}, Case(fault="evaluation"), True),
        ({"COMPUTE_BOUND": 0}, Case(fault="slow link"), False),
        ({"COMPUTE_BOUND": 1, "STRAGGLER": 0}, Case(), False),
        ({"INCOMPLETE_DATA": 0}, Case(), False),
    ],
)
def test_all_findings_of_the_peer_count(findings, case, right):
    issues = [{"kind": kind, "ranks": [rank], "summary": ""} for kind, rank in findings.items()]
    assert slow_runs.traceml_verdict({"step_time": {"issues": issues}}, case).fits(case) == right


def test_a_slowdown_counts_as_the_smallest_only_if_all_larger_ones_are_named():
    class Bench:
        def verdict(self, tool, case):
            return Verdict({"compute"}, set() if case.size == 0.1 else {case.rank}, "")

    assert "| smallest from which all are named | 15 % |" in slow_runs.smallest(
        Bench(), ["ciuic"], 0, [5, 10, 15, 20]
    )


def test_the_interval_is_students():
    assert slow_runs.mean_with_interval([10, 20, 30], ".1f") == "20.0 ± 24.8"


def test_the_overhead_leaves_out_the_first_steps(tmp_path):
    class Bench:
        def train(self, tool, case, step_s, steps):
            step_s += 0.0002 * (tool == "ciuic")
            clocks = [(step * step_s + min(step, slow_runs.WARM_UP), 0) for step in range(1, steps + 1)]
            (tmp_path / "clocks-0.json").write_text(json.dumps(clocks))
            return tmp_path

    assert "| 2 | ciuic | 100.00 | 1.0020 ± 0.0000 | 200 ± 0 | 0 ± 0 |" in slow_runs.overhead(
        Bench(), ["ciuic"], 2, 5
    )
