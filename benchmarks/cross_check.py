"""The share of training time that cross-checks take at their automatic interval, beside the same run's other steps.

    python -P benchmarks/cross_check.py               # rewrites the table in docs/benchmarks.md
    python -P benchmarks/cross_check.py --stages 3 --no-write

A check's time is that of its step minus the median of the ten steps around it.
"""

import argparse
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(HERE))

from benchmarks.document import put  # noqa: E402
from ciuic import config as configuration  # noqa: E402
from ciuic.formats.layout import RunDir  # noqa: E402
from ciuic.formats.protocol.metrics import merged  # noqa: E402


def measure(stage: int, steps: int, folder: Path) -> str:
    """One row of the table."""
    settings = [f"run.steps={steps}", f"deepspeed.zero_stage={stage}", f"checkpoint.interval_steps={steps}"]
    config = configuration.load(
        HERE / "configs/tiny-local.toml", [*settings, "data.evaluate_interval_steps=0"]
    )
    (folder / "recipe.toml").write_text(configuration.dump(config))
    launcher = [
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0",
    ]
    trainer = ["--local-addr=127.0.0.1", "-m", "--", "ciuic.trainer", "--config=recipe.toml", "--run-dir=run"]
    done = subprocess.run(
        [sys.executable, "-P", "-m", *launcher, *trainer],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    checked = list(map(int, re.findall(r"cross-check passed at step (\d+)", done.stdout + done.stderr)))
    if done.returncode or len(checked) < 2:
        sys.exit(f"ZeRO {stage} failed, or needs more --steps for two checks:\n{done.stderr[-2000:]}")
    rows = merged(RunDir(path=folder / "run"))
    seconds = {step: row["step_s"] for step, row in rows.items()}
    costs = [
        seconds[step] - statistics.median(value for at, value in seconds.items() if 0 < abs(at - step) <= 5)
        for step in checked
    ]
    step_s, check_s = statistics.median(seconds.values()), statistics.median(costs[1:])
    ratio, share = check_s / step_s * rows[1]["micro_steps"], 100 * sum(costs) / sum(seconds.values())
    return f"| {stage} | {1e3 * step_s:.0f} ms | {1e3 * check_s:.0f} ms | {ratio:.2f} | {len(checked)} in {steps} steps | {share:.2f} % |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stages", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--no-write", action="store_true")
    given = parser.parse_args()
    lines = ["| ZeRO | step | one check | in micro-batches | checks | share of the time |", "|---" * 6 + "|"]
    for stage in given.stages:
        with tempfile.TemporaryDirectory(prefix="ciuic-cross-check-") as folder:
            lines.append(measure(stage, given.steps, Path(folder)))
    table = "\n".join(lines)
    print(table)
    if not given.no_write:
        put("cross_check", table)


if __name__ == "__main__":
    main()
