"""`{step}` in `checkpoint.resume_args`."""

import pytest

from ciuic.agent.command.checkpoints.arguments import arguments_for
from ciuic.agent.command.resume import prepare_resume
from ciuic.config import RunConfig
from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.layout import RunDir
from ciuic.messages import code_of, restore_codes
from ciuic_hook.shared.saves.ledger import ENGINE, PATTERN, Kind, LedgerEntry
from tests.ciuic_hook.resume.test_keeper import impatient, save, weights  # noqa: F401

STEP = ["--from={step}"]


@pytest.fixture
def filled(tmp_path):
    def fill(path, settings, **facts):
        job = {"command": ["program"], "workdir": "/run7"}
        checkpoint = {"resume_args": STEP, **settings}
        config = RunConfig.model_validate({"run": {"steps": 1}, "job": job, "checkpoint": checkpoint})
        entry = LedgerEntry(Kind.SAVED, 1, 1, path=f"/run7/{path}", **{"training": PATTERN, **facts})
        arguments, refusal = arguments_for(entry, RunDir(path=tmp_path), config)
        assert code_of(refusal) == "resume.step_unknown" if not arguments else not refusal
        return arguments

    return fill


def expected(step):
    return () if step is None else (f"--from={step}",)


@pytest.mark.parametrize(
    ("pattern", "path", "step"),
    [
        ("d12/optim_*_rank0.pt", "d12/optim_000120_rank0.pt", 120),
        ("d12/optim_*", "d12/optim_000120_rank0.pt", 120),
        ("*/optim_*_rank*.pt", "steps500/optim_000120_rank3.pt", 120),
        ("model_*.pt", "model_000000.pt", 0),
        ("llama3_*.pt", "llama3_120.pt", 120),
        ("*.ckpt", "epoch=3-step=120.ckpt", 120),
        ("*.ckpt", "step=120-loss=0.53-v1.ckpt", 120),
        ("checkpoint-*/shard2.bin", "checkpoint-120", 120),
        ("iter_*", "iter_0000120", 120),
        ("**/global_step*", "v2/global_step120", 120),
        ("*.pt", "last.pt", None),
        ("*/last*.pt", "d12/last.pt", None),
        ("*.pt", "model_120_0.53.pt", None),
        ("*.pt", "optim_rank0.pt", None),
        ("other-*.pt", "step-120.pt", None),
    ],
)
def test_the_step_is_the_one_number_that_names_the_checkpoint(filled, pattern, path, step):
    assert filled(path, {"foreign_glob": pattern}) == expected(step)


def test_a_reused_name_has_a_step_only_by_the_users_expression(filled):
    settings, facts = {"foreign_glob": "slot-*.pt"}, {"step": 1, "rewritten": True}
    assert filled("slot-1.pt", settings, **facts) == ()
    assert filled("slot-1.pt", settings | {"foreign_step": r"slot-(\d)"}, **facts) == expected(1)


@pytest.mark.parametrize(
    ("path", "facts", "step"),
    [
        ("step_120", {"step": 120}, 120),
        ("last", {"step": 120}, 120),
        ("last", {}, None),
        ("step_119", {"step": 120}, None),
        ("out3", {"step": 120, "training": ENGINE, "files": {"latest": [], "global_step120/a.pt": []}}, 120),
        ("out", {"step": 120, "training": ENGINE, "files": {"epoch3/a.pt": []}}, None),
    ],
)
def test_a_counted_step_must_not_contradict_the_name(filled, path, facts, step):
    assert filled(path, {}, **{"training": "dcp", **facts}) == expected(step)


def test_other_braces_stay(filled):
    words = ["{step}", "{checkpoint}:{step}", '{"a": {}}', "${step}", "{steps}"]
    found = filled("{step}-7", {"foreign_glob": "*", "resume_args": words})
    assert found == ("7", "/run7/{step}-7:7", *words[2:])


def test_a_pattern_without_a_wildcard_is_refused_at_once():
    (problem,) = Checkpoint(foreign_glob="out/last.pt", resume_args=STEP).contradictions()
    assert "no wildcard" in problem
    assert not Checkpoint(resume_args=STEP).contradictions()


@pytest.mark.parametrize("protect", [True, False])
def test_an_unknown_step_prevents_the_start_until_the_settings_tell_it(make_starts, protect):
    starts = make_starts(foreign_glob="m_*.pt", resume_args=STEP, protect=protect)
    assert starts.restart().arguments == ()
    path = save(starts, "m_020_0.53.pt", weights(20))
    starts.prepare()
    (lost,) = starts.until(lambda: starts.entries(Kind.LOST), running=False)
    assert code_of(restore_codes(lost.source)["why"]) == "resume.step_unknown"
    assert not starts.keeper.ready
    assert prepare_resume(starts.run, starts.config, 1, 2).refusal
    assert path.read_bytes() == weights(20)
    starts.new_attempt(foreign_step=r"m_(\d+)")
    assert starts.restart().arguments == expected(20)
