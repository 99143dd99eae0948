"""`$NAME` in [job.environment] is expanded on the node, and only for runs that were submitted with that meaning."""

from ciuic.agent.workers.environment import base_environment
from ciuic.config import dump, parse, read_resolved
from ciuic.config.amend import amended
from ciuic.formats.layout import RunDir
from ciuic.slurm import search_paths
from ciuic.slurm.submission.request import build_request


def config_with(**environment):
    job = {"command": ["true"], "environment": environment}
    return parse({"run": {"steps": 1}, "job": job}, source="recipe", bases=())


def test_workers_get_the_values_of_their_node():
    config = config_with(A="~/a", PATH="$A/bin:$PATH", LIBS="/lib:$LIBS", B="$(id) $UNSET $CIUIC_WECOM_KEY")
    node = {"HOME": "/h", "PATH": "/bin", "CIUIC_WECOM_KEY": "hidden"}
    found = base_environment(node, config, 0, local=True)
    assert (found["PATH"], found["LIBS"]) == ("/h/a/bin:/bin", "/lib")
    assert found["B"] == "$(id) $UNSET $CIUIC_WECOM_KEY"
    assert config.job.undefined_on(node) == ["UNSET"]


def test_referenced_variables_reach_the_job_and_only_directories_are_stored(tmp_path):
    config, run = config_with(A="$SCRATCH/a", B="$LOGIN", C="$TMPDIR"), RunDir(path=tmp_path)
    assert {"SCRATCH", "LOGIN", "TMPDIR"} & set(build_request(run, config, 1).export) == {"SCRATCH", "LOGIN"}
    search_paths.keep(run, config.job, {"SCRATCH": str(tmp_path), "LOGIN": "/not-for-files", "TMPDIR": "/"})
    assert search_paths.restored(run, config.job, {}) == {"SCRATCH": str(tmp_path)}


def test_an_older_run_stays_literal_even_after_a_resume(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text('[run]\nsteps = 5\nroot = "$HOME"\n[job]\ncommand = ["~/a"]\nenvironment = {A = "$HOME"}')
    path.write_text(dump(amended(read_resolved(path), ["run.steps=1e3"], source="run", saved=1)[0]))
    config = read_resolved(path)
    assert (config.run.steps, config.run.root, config.job.command) == (1000, "$HOME", ["~/a"])
    assert base_environment({"HOME": "/h"}, config, 0, local=True)["A"] == "$HOME"
