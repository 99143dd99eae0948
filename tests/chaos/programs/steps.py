"""Logs a digest of the weights between steps, without ciuic's help."""

import hashlib
import os
import time
from pathlib import Path

FOLDER = Path(__file__).absolute().parent


def record(step, model):
    """`step` counts finished steps. From the step in the file `paced` on, each takes as long as in a small real job."""
    digest = hashlib.sha256(b"".join(item.detach().numpy().tobytes() for item in model.parameters()))
    place = (os.environ.get(name, "0") for name in ("CIUIC_ATTEMPT", "CIUIC_GENERATION", "RANK"))
    with (FOLDER / "steps.log").open("a") as file:
        file.write(f"{' '.join(place)} {step} {digest.hexdigest()[:16]}\n")
    if (paced := FOLDER / "paced").exists() and step >= int(paced.read_text() or 0):
        time.sleep(0.5)
