"""used.toml lists the private library APIs that the source uses, no more and no fewer, and none of them has changed."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.private_apis.interface import describe
from tests.private_apis.scan import private_names
from tests.sources import source_files

ROOT = Path(__file__).resolve().parents[2]
GROUPS = tomllib.loads(Path(__file__).with_name("used.toml").read_text())
LISTED = {re.split(r"[:.]", entry)[-1] for group in GROUPS.values() for entry in group}


@pytest.fixture(scope="module")
def sources():
    texts = {name: path.read_text() for name, path in source_files().items()}
    return {
        path: text
        for path, text in texts.items()
        if path.startswith(("trainer/", "src/ciuic_hook/"))
        or re.search(r"(from|import) (torch|deepspeed|transformers|tokenizers)", text)
    }


def test_every_private_name_in_the_source_is_listed(sources):
    unlisted = {path: names for path, text in sources.items() if (names := private_names(text) - LISTED)}
    assert not unlisted, "use a public API, or add these to tests/private_apis/used.toml"


def test_every_listed_name_is_still_used(sources):
    assert not LISTED - set(re.findall(r"\w+", "\n".join(sources.values())))


@pytest.mark.filterwarnings("ignore")  # of the libraries' own imports
def test_no_listed_name_has_changed():
    import torch

    groups = {name: group for name, group in GROUPS.items() if not name.startswith("only-with-")}
    expected = {entry: value for group in groups.values() for entry, value in group.items()}
    assert "missing" not in expected.values()
    assert {entry: describe(entry) for entry in expected} == expected
    if torch.distributed.is_nccl_available():
        assert "missing" not in map(describe, GROUPS["only-with-nccl"])


@pytest.mark.slow
def test_no_listed_name_of_lightning_has_changed():
    listed = GROUPS["only-with-lightning"]
    found = subprocess.check_output(
        [sys.executable, "-P", Path(__file__).with_name("interface.py"), *listed], text=True
    )
    assert tomllib.loads(found) == listed


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("model._hidden()", {"_hidden"}),
        ("getattr(model, '_hidden', None)", {"_hidden"}),
        ("for name in ('_a', 'b'):\n    getattr(model, name)", {"_a"}),
        ("from torch._dynamo import config\nconfig.limit", {"config", "limit"}),
        ("from deepspeed.runtime.utils import helper", {"helper"}),
        ("import torch as t\nt.ops.aten.thing()", {"thing"}),
        ("import torch\ntorch.nn.functional.linear = ours", {"linear"}),
        (
            "import torch\nclass A(torch.nn.Module):\n    def _apply(self): self._modules",
            {"_apply", "_modules"},
        ),
        ("parameter.ds_new, engine.optimizer.buckets, engine.timers", {"ds_new", "buckets", "timers"}),
        ("import os, torch\nos._exit(torch.nn.Linear(1, 1), engine.step())", set()),
        ("class A(B):\n    def _own(self): self._own(), self._inherited", set()),
    ],
)
def test_what_counts_as_private(source, names):
    assert private_names(source) == names


def test_a_renamed_name_and_another_signature_are_seen(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "library_before.py").write_text(
        "class A:\n    def _f(self, x: int, y=1):\n        self._kept = x\n"
    )
    (tmp_path / "library_after.py").write_text(
        "class A:\n    def _f(self, x: int):\n        self._stored = x\n"
    )
    found = [describe(f"library_{when}:A.{name}") for when in ("before", "after") for name in ("_f", "_kept")]
    assert found == ["(self, x, y=1)", "attribute", "(self, x)", "missing"]
