"""What the hook does to any Python process."""

import sys

import pytest

from ciuic.system.installation import module_command

RANK = {"TORCHELASTIC_RESTART_COUNT": "0", "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
MODULES = "import sys; print(*sorted(sys.modules))"


def test_an_existing_sitecustomize_runs_once_and_is_the_one_that_the_program_imports(job):
    job.write("site/sitecustomize.py", "print('theirs'); VALUE = 7")
    done = job.python(
        "import sitecustomize, sys; print(sitecustomize.VALUE, sys.path[1])",
        PYTHONPATH=str(job.folder / "site"),
        **RANK,
    )
    assert (done.stdout, done.stderr) == (f"theirs\n7 {job.hook}\n", "")
    assert len(job.records()) == 1


def test_its_error_is_reported_by_python_and_the_hook_still_starts(job):
    job.write("site/sitecustomize.py", "import no_such_module")
    done = job.python("print('ran')", PYTHONPATH=str(job.folder / "site"), **RANK)
    assert done.stdout == "ran\n"
    assert "Error in sitecustomize" in done.stderr
    assert "no_such_module" in done.stderr
    assert len(job.records()) == 1


def test_a_process_that_is_no_rank_imports_nothing_but_the_hook(job):
    off, on = (set(job.python(MODULES, CIUIC_HOOK=value).stdout.split()) for value in "01")
    assert not any(name.startswith("ciuic_hook") for name in off)
    assert {name.partition(".")[0] for name in on - off} <= {
        "ciuic_hook",
        "__future__",
        "atexit",
        "_functools",
    }
    assert not list(job.ranks.iterdir())


def test_it_does_nothing_when_switched_off_or_in_our_own_processes(job):
    assert job.python("pass", CIUIC_HOOK="0", **RANK).returncode == 0
    assert job.run(*module_command("platform"), **RANK).returncode == 0
    assert not list(job.ranks.iterdir())


def test_an_error_in_a_callback_costs_one_line_and_the_others_still_run(job):
    job.write("library.py", "VALUE = 1")
    done = job.python("""
        import importlib.machinery, importlib.util
        from ciuic_hook.shared.imports import after_import

        after_import("library", lambda module: 1 / 0)
        after_import("library", lambda module: setattr(module, "VALUE", module.VALUE + 1))
        importlib.util.find_spec("library")
        from library import VALUE, __loader__
        print(VALUE, type(__loader__) is importlib.machinery.SourceFileLoader)
        after_import("library", lambda module: print("already there"))
    """)
    assert done.stdout == "2 True\nalready there\n"
    assert done.stderr.count("\n") == 1
    assert "ZeroDivisionError" in done.stderr


def test_a_library_of_another_shape_is_still_imported(job):
    for name in ("__init__", "runtime/engine"):
        job.write(f"deepspeed/{name}.py", "VALUE = 1")
    done = job.python("from deepspeed.runtime.engine import VALUE; print(VALUE)", PYTHONPATH=str(job.folder))
    assert (done.returncode, done.stdout) == (0, "1\n")
    assert done.stderr.startswith("ciuic: ")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("node", ["n", "missing/n/\n"])
def test_the_program_runs_whether_or_not_a_record_can_be_written(job, node):
    job.write("ranks/missing", "")
    done = job.run(sys.executable, "-c", "print('ran')", CIUIC_NODE=node, **RANK)
    assert (done.returncode, done.stdout) == (0, "ran\n")
    assert done.stderr.count("\n") == (node != "n")
