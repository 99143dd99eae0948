"""supervisord, whose package is named `supervisor` too, works in one environment with ciuic."""

import subprocess
import venv

import pytest

from tests.install.environment import CHECKOUT, run
from tests.waiting import wait_for

CONFIG = """
[supervisord]
nodaemon = true

[program:ciuic]
command = sh -c '{ciuic} run --executor local --follow -- echo trained; echo $? >code.tmp; mv code.tmp code'
startsecs = 0
autorestart = false
stdout_logfile = output
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", ["supervisord", "ciuic"])
def test_supervisord_runs_ciuic_in_either_order_of_installing(wheel, tmp_path, first):
    venv.create(tmp_path / "venv", symlinks=True, with_pip=True)
    commands, order = tmp_path / "venv/bin", ["supervisor==4.3.0", wheel]
    for requirement in order if first == "supervisord" else reversed(order):
        run(commands / "pip", "install", "-c", CHECKOUT / "constraints.txt", requirement, cwd=tmp_path)
    (tmp_path / "supervisord.conf").write_text(CONFIG.format(ciuic=commands / "ciuic"))
    options = {"cwd": tmp_path, "env": {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path)}}

    with subprocess.Popen([commands / "supervisord", "-c", "supervisord.conf"], **options) as daemon:
        try:
            wait_for(lambda: (tmp_path / "code").exists() or daemon.poll() is not None, 200)
            assert daemon.poll() is None
        finally:
            daemon.terminate()
    assert ((tmp_path / "code").read_text(), (tmp_path / "output").read_text()) == ("0\n", "trained\n")
