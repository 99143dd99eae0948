"""An sbatch script that floods its own output file, on a real Slurm."""

import pytest

from tests.cluster.conftest import Field, history
from tests.cluster.test_scripts import Project

SCRIPT = """#SBATCH --output=own.out
yes again and again | head -c 100000000
while [ ! -e enough ]; do sleep 0.1; done
echo "RuntimeError: 401 for $(printenv MY_PASSWORD)"
exit 1
"""


@pytest.mark.slow
def test_the_flood_is_reported_and_the_users_file_stays_whole(field: Field) -> None:
    project, password = Project(field), "sword" + "fish"
    run = project.submit(
        SCRIPT, sets=("supervisor.max_failures=1", "alerts.full_text=true"), MY_PASSWORD=password
    )
    project.until(lambda: any("own.out" in text for text in field.robot.texts()), "the alert")
    (project.path / "enough").touch()
    project.until(lambda: history(run).state == "failed" and not history(run).outbox, "the end")
    assert (project.path / "own.out").stat().st_size > 100_000_000
    (log,) = run.attempt(1).logs.glob("*.log")
    assert log.stat().st_size < 65_000_000
    assert "401 for ***" in log.read_text()[-2000:]
    assert "401 for ***" in field.robot.texts()[-1]
    assert password not in run.journal.read_text()
    (project.path / "own.out").unlink()
