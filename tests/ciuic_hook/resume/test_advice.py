"""The settings that ciuic proposes for a program that it cannot resume."""

import json
import shlex
import sys

import pytest

from ciuic.formats.checkpoints.pattern import pattern_for
from ciuic.messages import localize
from ciuic.supervisor.core.model.observation import CheckpointReading, ResumeFacts
from ciuic.supervisor.core.policy.resuming import _advice
from ciuic_hook.shared.programs import Found
from tests.ciuic_hook.resume.test_known_programs import STOP, follow_advice
from tests.ciuic_hook.resume.test_nan_runs import Run
from tests.ciuic_hook.resume.test_policy import config
from tests.supervisor.core.make import history, seen

LOOP = """
import os, pathlib, sys, torch
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
first = torch.load(sys.argv[-1])["step"] if "--resume" in sys.argv else 0
print(first, file=open("starts", "a"), flush=True)
os.makedirs("my runs", exist_ok=True)
for step in range(first + 1, 31):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if step % 10 == 0:
        torch.save({"step": step}, f"my runs/net_{step}.pth.tmp")
        os.replace(f"my runs/net_{step}.pth.tmp", f"my runs/net_{step}.pth")
    if step == 25 and not first:
        os._exit(1)
"""
ARGUMENTS = {"checkpoint.resume_args": json.dumps(["--resume", "{checkpoint}"])}
PATTERN = {"checkpoint.foreign_glob": "/o/m_*.pt"}
WROTE = {"wrote": "/o/m_4.pt", "pattern": "/o/m_*.pt"}
PARSER = Found("train.py", arguments=("--resume", "{checkpoint}"))


def settings_in(advice):
    line = next(line for line in advice.splitlines() if line.startswith("ciuic resume"))
    return dict(word.split("=", 1) for word in shlex.split(line)[4::2])


def test_the_pasted_advice_resumes_a_plain_loop(harness, tmp_path):
    run = Run(harness, tmp_path, [sys.executable, "own.py"], [STOP], {"own.py": LOOP})
    run.ends("failed")
    option = shlex.quote(f"checkpoint.foreign_glob={run.project}/my runs/net_*.pth")
    refusal = harness.ciuic("resume", run.run.id, check=False)
    for text in (run.alerts[-1], run.show("status"), refusal.stdout + refusal.stderr):
        assert option in text
    follow_advice(run, run.alerts[-1])
    assert run.starts == [0, 20]


@pytest.mark.parametrize(
    ("saved", "present", "pattern"),
    [
        ("run_3/last.pt", "run_3/last.pt", "run_3/last.pt"),
        ("step40/fp32.pt", "step80/fp32.pt", "step*/fp32.pt"),
        ("m_40.pt", "m_80.pt", "m_*.pt"),
        ("7/40.pt", "7/80.pt", "7/*.pt"),
        ("v2-step-40.pt", "v2-step-40.pt", "v2-step-*.pt"),
        ("[a]/m_40.pt.tmp", "[a]/m_40.pt", "[[]a]/m_*.pt"),
        ("last.tmp.pt", "last.pt", "last.pt"),
        ("scratch.pt", "m_40.pt", ""),
    ],
)
def test_a_pattern_is_proposed_only_if_it_matches(tmp_path_factory, saved, present, pattern):
    folder = tmp_path_factory.mktemp("saves")
    (folder / present).parent.mkdir(exist_ok=True)
    (folder / present).touch()
    assert pattern_for(f"{folder}/{saved}") == (pattern and f"{folder}/{pattern}")


@pytest.mark.parametrize("lang", ["en", "zh"])
@pytest.mark.parametrize(
    ("facts", "given", "proposed", "asks_for_pattern"),
    [
        ({}, {}, ARGUMENTS, True),
        ({"program": PARSER}, {}, ARGUMENTS, True),
        ({"framework": "deepspeed", "obstacle": "asynchronous"}, {}, ARGUMENTS, True),
        (WROTE, {}, PATTERN | ARGUMENTS, False),
        ({**WROTE, "program": PARSER}, {}, PATTERN | ARGUMENTS, False),
        (WROTE, {"resume_args": ["--load", "{checkpoint}"]}, PATTERN, False),
        (WROTE, {"foreign_glob": "/o/*.pt"}, ARGUMENTS, False),
        ({**WROTE, "unmatched": "/o/m_4.pt"}, {"foreign_glob": "/x/*"}, PATTERN | ARGUMENTS, False),
        ({"framework": "deepspeed"}, {}, ARGUMENTS, False),
    ],
)
def test_only_what_is_missing_is_proposed(facts, given, proposed, asks_for_pattern, lang):
    advice = localize(_advice(seen(resume=ResumeFacts(**facts)), history(), config(**given)), lang)
    assert settings_in(advice) == proposed
    assert ("checkpoint.foreign_glob " in advice) == asks_for_pattern


@pytest.mark.parametrize("library", ["deepspeed", "accelerate", "dcp"])
def test_known_checkpoints_get_no_pattern(library):
    saved = CheckpointReading(step=4, attempt=1, generation=1, path="/o", training=library)
    observation = seen(resume=ResumeFacts(framework=library, **WROTE), checkpoint=saved)
    advice = _advice(observation, history(), config())
    assert settings_in(advice) == ARGUMENTS
    assert "foreign_glob" not in advice
