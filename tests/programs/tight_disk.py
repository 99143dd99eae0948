"""Deletes its checkpoint of 10 MB in `out` before it writes the next, four times."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent))
import gate

out = Path("out")
out.mkdir(exist_ok=True)
for step in range(1, 5):
    data = bytes([step]) * 10_000_000
    for old in out.glob("step-*.bin"):
        old.unlink()
    (out / "partial").write_bytes(data)
    (out / "partial").rename(out / f"step-{step}.bin")
    gate.reach(step)
    print(sorted(path.name for path in out.iterdir()), flush=True)
