"""Restores the runs in `tests/data/released/runs-RELEASE` as if that release had written them in a test's folder."""

import hashlib
import json
import os
import pickletools
import re
import shutil
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path

import xxhash

from ciuic.formats.layout import RunDir
from tests.stored.releases import RELEASED

# The parts of a folder's path that f7408943 replaced before it hashed the path: random ones, then dates and versions.
_RANDOM = (
    r"[\da-f-]{36}|\btmp\w{8}|(?=[a-z\d]*\d[a-z])[a-z\d]{8,}|[A-Z][a-z]{2}\d\d_[\d-]{8}[^/]*"
    r"|(?<=/)[a-z\d]{8}(?=/checkpoints$)"
)
_CHANGING = r"version_\d+|(?:v\d+-)?(?:\d{6,}|\d\d+(?:[-_:.]\d\d){2})(?:[-_:.T/ ]?\d\d+)*"


def restore(release: str, name: str, root: Path, folder: Path, webhook: str) -> tuple[RunDir, Path]:
    """The run, in `root`, and its project, in `folder`. Uses nothing of today's readers and writers."""
    (stored,) = RELEASED.glob(f"runs-{release}/runs/stored-{name}*")
    run, project = root / stored.name, folder / name
    shutil.copytree(stored, run)
    shutil.copytree(stored.parents[1] / name, project, dirs_exist_ok=True)
    for empty in ("requests", "checkpoints", "metrics"):  # git keeps no empty folders
        (run / empty).mkdir(exist_ok=True)
    for path in run.glob(".supervisor/0"):  # root stored the runs
        path.rename(path.with_name(str(os.getuid())))
    places = {
        "/srv/runs": root,
        f"/srv/{name}": project,
        "/srv/slurm/slurm.conf": os.environ.get("SLURM_CONF", ""),
        "/opt/ciuic/.venv/bin": Path(sys.executable).parent,
        re.search(r"http://127\.0\.0\.1:\d+", (run / "run.toml").read_text())[0]: webhook,
    }
    pattern = re.compile("|".join(map(re.escape, places)))

    def relocated(path: Path) -> str:
        return pattern.sub(lambda found: json.dumps(str(places[found[0]]))[1:-1], path.read_text("utf-8"))

    for path in run.rglob("*"):
        parts = path.relative_to(run).parts
        checked = parts[0] in {"checkpoints", "protected"} and "entries" not in parts  # by size or checksum
        if path.suffix in {".json", ".jsonl", ".toml"} and not checked:
            path.write_text(relocated(path), "utf-8")
    for path in project.glob("commands.json"):
        path.write_text(relocated(path), "utf-8")
    for path in run.glob("saves/*-started.json"):
        _rehash_folder(path)
    for path in run.glob("protected/records/*/*/*.steps"):  # its record names it
        _edit_pickled_texts(path.with_suffix(""), lambda text: text.replace("/srv/runs", str(root)))
    for path in project.glob("backup/*/*/MANIFEST.json"):  # a replica names the folder that it came from
        _write_manifest(path, json.loads(relocated(path)))
    _restore_modification_times(run)
    return RunDir(path=run), project


def _rehash_folder(path: Path) -> None:
    """A training is recognized by, among other things, three hashes of its folder."""
    start = json.loads(path.read_text())
    if start.get("identity"):
        stable = re.sub(_CHANGING, "*", re.sub(_RANDOM, "*", start["folder"]))
        for key, text in {
            "path": start["folder"],
            "folder": stable,
            "series": re.sub(r"\d+", "", stable),
        }.items():
            start["identity"][key] = hashlib.sha256(ascii(text).encode()).hexdigest()[:8]
        path.write_text(json.dumps(start))


def _edit_pickled_texts(path: Path, edit: Callable[[str], str]) -> None:
    """In a file of `torch.save`. All else stays as the release pickled it."""

    def pickled(text: str) -> bytes:
        data = text.encode(errors="surrogatepass")
        return b"X" + len(data).to_bytes(4, "little") + data

    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    (name,) = (name for name in members if name.endswith("/data.pkl"))
    for text in {text for code, text, _ in pickletools.genops(members[name]) if code.name == "BINUNICODE"}:
        members[name] = members[name].replace(pickled(text), pickled(edit(text)))
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def stored_commands(project: Path) -> list[list[str]]:
    """Those that created a run with `--id`, by node."""
    return json.loads((project / "commands.json").read_text())


def _write_manifest(path: Path, manifest: dict) -> None:
    del manifest["xxh3"]
    checksum = xxhash.xxh3_64_hexdigest(json.dumps(manifest, sort_keys=True).encode())
    path.write_text(json.dumps(manifest | {"xxh3": checksum}))


def _restore_modification_times(run: Path) -> None:
    """A custom script's checkpoint is recognized by them, and git does not keep them."""
    for path in sorted(run.glob("saves/*-saved.json")):
        save = json.loads(path.read_text())
        for folder in (Path(save["folder"]), run / "protected/kept" / save["training"] / path.stem):
            for name, (_, modified) in save["files"].items():
                if (folder / name).exists():
                    os.utime(folder / name, ns=(modified, modified))


def logged_losses(folder: Path) -> dict[str, float]:
    """By step, from the `events` file of a snapshot_* program. A step that was repeated counts once."""
    lines = map(str.split, (folder / "events").read_text().splitlines())
    return {words[1]: float(words[-1]) for words in lines if words[0] == "loss"}


def final_state(folder: Path) -> dict[str, list[float]]:
    """Of the shape `average` of stateful/with_trainer.py: the sum of each tensor, and the mean loss."""
    (weights, loss), average = json.loads((folder / "result.json").read_text())["average"]
    return {"weights": weights, "loss": [loss], "average": average}
