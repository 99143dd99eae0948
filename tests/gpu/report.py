"""`make test-gpu`: runs the GPU recipes, scripts, kills, a freeze and two benchmarks here, and writes a report."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from xml.etree import ElementTree as ET

from benchmarks import real_size
from benchmarks.gpu import numerics
from ciuic.system.cuda_version import judge_cuda, measure_cuda
from tests.gpu.device import ENVIRONMENT, REPOSITORY, VARIABLE, Device

TESTS = (
    *(f"tests/gpu/test_{name}.py" for name in ("recipes", "recovery", "scripts", "speed", "varlen")),
    "tests/ciuic_hook/resume/test_own_failures.py::test_an_error_on_one_gpu",
    "tests/driver/test_native_queries.py",
)
FP8_CASES = ("fp16", "fp8 + ZeRO 3", "ciuic, tuned", numerics.TUNED_FP8)
BENCHMARK_S = 330
SIMULATED_FINE_TUNING = (
    "--model=tiny",
    "--save-steps=20",
    "--kills=2",
    "--set=node.preflight=false",
)
PROBE = """
import importlib.metadata, json, torch
if torch.cuda.is_available():
    print(json.dumps({
        "GPU": torch.cuda.get_device_name(),
        "GPUs": torch.cuda.device_count(),
        "compute capability": torch.cuda.get_device_capability(),
        "NCCL": torch.cuda.nccl.version(),
        "CUDA": torch.version.cuda,
        **{name: importlib.metadata.version(name) for name in ("ciuic", "torch", "deepspeed", "transformers", "torchao")},
    }))
"""


@dataclass(frozen=True, kw_only=True)
class Result:
    name: str
    outcome: str  # passed, skipped or failed
    detail: str = ""


def python(*arguments, environment, **options):
    command = [sys.executable, "-P", *arguments]
    return subprocess.run(
        command, cwd=REPOSITORY, env=os.environ | environment, text=True, check=False, **options
    )


def probe(environment):
    """Facts about the GPU. Exits if torch cannot use one."""
    done = python("-c", PROBE, environment=environment, capture_output=True)
    if done.returncode == 0 and done.stdout.strip():
        return json.loads(done.stdout.splitlines()[-1])
    mismatch = judge_cuda(measure_cuda())
    reason = (
        mismatch.message if mismatch else done.stderr.strip() or "check nvidia-smi and CUDA_VISIBLE_DEVICES"
    )
    sys.exit(f"No usable GPU, so nothing was tested: {reason}")


def run_tests(device, selection):
    with tempfile.TemporaryDirectory() as folder:
        junit = Path(folder, "junit.xml")
        options = [
            "-v",
            "--tb=short",
            "--override-ini=filterwarnings=default",
            f"--junitxml={junit}",
            "-k",
            selection,
        ]
        done = python("-m", "pytest", *TESTS, *options, environment={VARIABLE: json.dumps(asdict(device))})
        results = read_junit(junit.read_text()) if junit.exists() else []
    if done.returncode and not any(result.outcome == "failed" for result in results):
        results.append(Result(name="pytest", outcome="failed", detail=f"exit code {done.returncode}"))
    return results


def read_junit(text):
    results = []
    for case in ET.fromstring(text).iter("testcase"):
        name = case.get("name", "interrupted").removeprefix("test_").replace("_", " ")
        if problems := [*case.iter("failure"), *case.iter("error")]:
            results.append(
                Result(name=name, outcome="failed", detail="\n".join(each.text or "" for each in problems))
            )
        elif (skipped := case.find("skipped")) is not None:
            results.append(Result(name=name, outcome="skipped", detail=skipped.get("message")))
        else:
            results.append(Result(name=name, outcome="passed"))
    return results


def run_benchmark(device):
    """(results, rows of figures). The simulated device gives no figures."""
    if not device.has_fp8:
        return [
            Result(name="FP8 benchmark", outcome="skipped", detail="FP8 needs compute capability 8.9")
        ], []
    print("FP8 benchmark ...", flush=True)
    options = [f"--case={name}" for name in FP8_CASES] + ["--tiny", "--cuda"] * device.simulated
    done = python(
        numerics.__file__,
        *options,
        f"--limit={BENCHMARK_S}",
        environment=device.environment,
        capture_output=True,
    )
    rows = [
        row for line in done.stdout.splitlines() if line.startswith('[{"case"') for row in json.loads(line)
    ]
    problems = dict.fromkeys(FP8_CASES, "did not run") | {row["case"]: row.get("left_out") for row in rows}
    results = [
        Result(name=f"benchmark: {name}", outcome="failed", detail=f"{problem}\n{done.stderr}")
        if problem
        else Result(name=f"benchmark: {name}", outcome="passed")
        for name, problem in problems.items()
    ]
    return results, [] if device.simulated else rows


def run_real_size(device, options=()):
    """(results, Markdown tables). `options` are passed to benchmarks/real_size.py."""
    print("Fine-tuning benchmark ...", flush=True)
    shape = SIMULATED_FINE_TUNING if device.simulated else ("--tokens=2048",)
    done = python(
        real_size.__file__,
        "--device=cuda",
        "--no-write",
        *shape,
        *options,
        environment=device.environment,
        capture_output=True,
    )
    outcome, detail, tables = "passed", "", ""
    if done.returncode == real_size.NO_MODEL:
        outcome, detail = "skipped", done.stderr.splitlines()[-1]
    elif done.returncode:
        outcome, detail = "failed", done.stdout + done.stderr
    else:
        tables = "The device is simulated: these figures say nothing about a GPU.\n\n" * device.simulated
        tables += done.stdout[done.stdout.index(f"`{real_size.COMMAND}") :].strip()
    return [
        Result(name=f"benchmark: {name}", outcome=outcome, detail=detail) for name in real_size.ROWS
    ], tables


def render(facts, results, rows, fine_tuning=""):
    """Markdown."""
    failed = [result for result in results if result.outcome == "failed"]
    lines = [f"# GPU test: {'FAILED' if failed else 'passed'}", ""]
    for name, value in facts.items():
        lines.append(f"- {name}: {'.'.join(map(str, value)) if isinstance(value, list) else value}")
    lines += ["", "| Case | Result |", "|---|---|"]
    for result in results:
        reason = f": {result.detail}" if result.outcome == "skipped" else ""
        lines.append(f"| {result.name} | {result.outcome}{reason} |")
    if rows:
        lines += [
            "",
            "## FP8 benchmark",
            "",
            numerics.table(rows),
            "",
            numerics.ratios(rows, known_only=True),
        ]
    if fine_tuning:
        lines += ["", "## Fine-tuning benchmark", "", fine_tuning]
    for result in failed:
        lines += [
            "",
            f"## Failed: {result.name}",
            "",
            *(f"    {line}" for line in result.detail.splitlines()[-150:]),
        ]
    return "\n".join(lines) + "\n"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--report", type=Path, default=REPOSITORY / "build" / "gpu-report.md")
    parser.add_argument(
        "--simulated", action="store_true", help="use the simulated device, to test this command"
    )
    parser.add_argument("-k", dest="selection", default="", help="only the tests that match, as in pytest")
    parser.add_argument("--model", help="for the fine-tuning benchmark: a name on the hub, or a folder")
    parser.add_argument("--nvrx", help="environment with nvidia-resiliency-ext: adds ft_launcher")
    given = parser.parse_args()
    started = time.monotonic()
    facts = probe(ENVIRONMENT if given.simulated else {})
    given.report.parent.mkdir(parents=True, exist_ok=True)
    device = Device(
        simulated=given.simulated,
        count=facts["GPUs"],
        has_fp8=facts["compute capability"] >= [8, 9],
        has_flash=facts["compute capability"] >= [8, 0],
    )
    results = run_tests(device, given.selection)
    measured, rows = run_benchmark(device)
    options = [f"--{name}={value}" for name in ("model", "nvrx") if (value := getattr(given, name))]
    tuned, tables = run_real_size(device, options)
    results += measured + tuned
    facts |= {"ranks": device.ranks, "duration": f"{time.monotonic() - started:.0f} s"}
    given.report.write_text(render(facts, results, rows, tables))
    failed = sum(result.outcome == "failed" for result in results)
    print(f"{failed} of {len(results)} cases failed. Report: {given.report}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
