"""Writes samples into out/step-N every 5 of 40 steps, and a checkpoint into the same folder every 20."""

import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent))
import gate

saved = sorted(Path("out").glob("step-*/state.json"))
for step in range(json.loads(saved[-1].read_text())["step"] + 1 if saved else 1, 41):
    gate.reach(step - 1)
    folder = Path(f"out/step-{step}")
    if step % 5 == 0 and not Path(f"evaluated-{step}").exists():  # an evaluation is paid for only once
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "samples.txt").write_text("judged samples")
        Path(f"evaluated-{step}").touch()
    if step % 20 == 0:
        (folder / "state.json").write_text(json.dumps({"step": step}))
print(sorted(path.name for path in Path("out").iterdir()))
