"""`make test-gpu`: its refusal without a GPU, its report, and the whole command on the simulated device."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.real_size import ROWS
from tests.gpu.device import REPOSITORY, Device
from tests.gpu.report import FP8_CASES, read_junit, render, run_real_size


def make_test_gpu(arguments, **variables):
    command = [
        "make",
        "-s",
        "test-gpu",
        f"ARGS={arguments}",
        "DEV=",
        f"BIN={Path(sys.executable).parent}",
    ]
    return subprocess.run(
        command, cwd=REPOSITORY, env=os.environ | variables, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_without_a_gpu_it_says_so_and_fails(tmp_path):
    done = make_test_gpu(f"--report {tmp_path}/report.md", CUDA_VISIBLE_DEVICES="")
    assert done.returncode != 0
    assert "No usable GPU" in done.stderr
    assert not (tmp_path / "report.md").exists()


def test_the_report_shows_failures_skips_and_figures():
    results = read_junit(
        """<testsuites><testsuite>
        <testcase name="test_a[good]"/>
        <testcase name="test_a[fp8]"><skipped message="too old"/></testcase>
        <testcase name="test_a[bad]"><failure>CUDA error: busy</failure></testcase>
        <testcase name="test_b"><error>no driver</error></testcase>
        </testsuite></testsuites>"""
    )
    figures = {"peak_gib": 3.0, "utilisation": 0.4, "loss": 2.0}
    rows = [
        {"case": name, "tokens_per_s": 1000 * number, **figures} for number, name in enumerate(FP8_CASES, 2)
    ]
    text = render({"compute capability": [9, 0]}, results, rows)
    assert text.startswith("# GPU test: FAILED\n\n- compute capability: 9.0\n")
    assert "| a[good] | passed |\n| a[fp8] | skipped: too old |\n| a[bad] | failed |\n| b | failed |" in text
    assert "## Failed: a[bad]\n\n    CUDA error: busy" in text
    assert "| fp8 + ZeRO 3 / fp16 | 1.500 |" in text
    assert render({}, results[:2], []).startswith("# GPU test: passed")


@pytest.mark.slow
@pytest.mark.train
def test_without_the_hub_the_fine_tuning_rows_are_skipped(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    for name in ("HF_HUB_CACHE", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    results, tables = run_real_size(Device(simulated=False))
    text = render({}, results, [], tables)
    assert text.startswith("# GPU test: passed")
    for name in ROWS:
        assert f"| benchmark: {name} | skipped: cannot download HuggingFaceTB/" in text


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(1500)
def test_the_whole_command_on_one_simulated_device(tmp_path):
    done = make_test_gpu(f"--simulated --report {tmp_path}/report.md", CUDA_VISIBLE_DEVICES="0")
    assert done.returncode == 0, done.stdout + done.stderr
    text = (tmp_path / "report.md").read_text()
    for case in (
        "resumes[roce-16nodes]",
        "resumes[fp8-zero3.json]",
        "a freeze",
        "the mask",
        "benchmark: fp8 + ZeRO 3",
        *ROWS,
    ):
        assert f"{case} | passed |" in text
    assert "[keep fsdp] | skipped: needs two GPUs |" in text
    assert "- GPU: Simulated CUDA device" in text
    assert "| ciuic / best peer |" in text
    assert "The losses of all jobs are identical" in text
    assert "tokens/s" not in text
