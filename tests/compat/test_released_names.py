"""Every public name of a release imports from its released path and accepts its released arguments."""

import importlib
import subprocess
import sys
from types import SimpleNamespace

import pytest

from contract.compat.aliases import FALLBACKS, MODULES
from tests.compat.public_names import (
    CHECKOUT,
    PACKAGES,
    RELEASED,
    RELEASES,
    STANDALONE,
    accepts,
    broken,
    released,
)
from tests.matrix import cases

EVERY = ["ciuic", "ciuic_bootstrap", *STANDALONE, *PACKAGES]
CHECK = """
from tests.compat.public_names import RELEASES, broken, released
found = [f"{{release}}: {{item}}" for release in RELEASES for item in broken(released(release, {package!r}))]
assert not found, "\\n".join(found)
"""


def test_every_released_package_is_checked():
    assert {module.split(".")[0] for release in RELEASES for module in released(release)} == set(EVERY)


@pytest.mark.parametrize("package", cases(EVERY, default=[name for name in EVERY if name != "trainer"]))
def test_released_names_and_parameters(package):
    # In a new process, so that the released paths are the first to be imported.
    script = f"import sys; sys.path.append({str(CHECKOUT)!r})" + CHECK.format(package=package)
    options = []
    if package in STANDALONE:  # as in a user's environment: no installed package, and no table of aliases
        options, script = ["-I", "-S"], f"{script}assert 'contract' not in sys.modules"
    done = subprocess.run(
        [sys.executable, *options, "-c", script], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


# The libraries stay imported; ciuic's own modules and its finder of aliases are forgotten.
AFRESH = f"""
import sys
sys.meta_path[:] = [one for one in sys.meta_path if not getattr(one, "__module__", "").startswith("contract.")]
for name in [name for name in sys.modules if name.split(".")[0] in {EVERY!r}]:
    del sys.modules[name]
"""


def test_released_names_and_parameters_of_the_trainer(warm, tmp_path):
    warm.python(AFRESH + CHECK.format(package="trainer"), tmp_path / "log")


@pytest.mark.parametrize("release", RELEASES)
def test_released_flags_settings_values_metrics_and_routes(tmp_path, release):
    lister = CHECKOUT / "tests/compat/interfaces.py"
    subprocess.run([sys.executable, "-P", lister, release, tmp_path / "now"], check=True)
    now = set((tmp_path / "now").read_text().splitlines())
    # Every call that gave a required argument still works when it becomes optional.
    now |= {
        f"{line.partition(' required=')[0]} required=True default=None"
        for line in now
        if " required=" in line
    }
    gone = [
        line for line in (RELEASED / f"interfaces-{release}.txt").read_text().splitlines() if line not in now
    ]
    assert not gone, "\n".join([f"{release} offered these; restore them beside what replaces them:", *gone])


@pytest.mark.parametrize("now", [["a"], ["a", "b"], ["b=", "a"], ["a", "*b="], ["a", "b=", "*c"]])
def test_incompatible_parameters_are_detected(now):
    assert accepts(["a", "b=", "c="], ["a", "b="])
    assert not accepts(now, ["a", "b="])


def test_a_missing_name_and_a_first_required_parameter_are_detected():
    frozen = {"shlex": [["quote", "()"], ["join", "split_command"], ["shlex.gone"]], "json.gone": []}
    found = [item.partition(":")[0] for item in broken(frozen)]
    assert found == ["shlex.quote", "shlex.shlex.gone", "json.gone"]


def test_an_alias_hides_no_current_module():
    def exists(module):
        path = CHECKOUT.joinpath(*module.split("."))
        return path.with_suffix(".py").exists() or (path / "__init__.py").exists()

    assert [old for old in MODULES if exists(old)] == []
    owners = [MODULES.get(module, module) for module in FALLBACKS]
    missing = [new for new in [*MODULES.values(), *owners, *FALLBACKS.values()] if not exists(new)]
    assert not missing, "these have moved: point every alias of them at the new module"


def test_a_patch_through_a_released_path_reaches_the_running_code(monkeypatch):
    monkeypatch.setattr("contract.page.VARIABLE", "PATCHED")
    assert importlib.import_module("ciuic_progress").VARIABLE == "PATCHED"


def test_a_released_module_runs_as_a_program():
    command = [sys.executable, "-P", "-m", "supervisor.demo.robot", "--help"]
    assert "usage:" in subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_a_subclass_overrides_a_renamed_method_by_its_released_name():
    from slurm.agent.crew import Crew, Program

    from slurm.agent.workers.workload import Workload

    class Logged(Crew):
        def hear(self):
            return ["overridden", *super().hear()]

        def _reap(self):  # not this test run's children
            return ["inherited"]

    group = Logged(node="n1", program=Program(command=()), environment={}, clock=float, tell=print)
    workload = Workload(group, None, SimpleNamespace(poll=list))
    assert workload.poll(0.0, 1, {}, signalled=False) == ["overridden", "inherited"]
