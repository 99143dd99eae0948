"""A real program that floods its log and prints secrets, as seen through every output of the supervisor."""

import json
import sys

import pytest
import requests

from tests.commands import run_ciuic
from tests.ports import free_ports
from tests.supervisor.dashboard.scenes import TOKEN, cookie
from tests.waiting import wait_for

PROGRAM = r"""
import os, sys
while not os.path.exists(sys.argv[1]):
    sys.stdout.write("again and again\n" * 20000)
secrets = f"{os.environ['LICENCE']} http://li:{'pw' * 5}7@host hf_{'Ab1' * 11}"
raise RuntimeError(f'\x1b[31m401\x1b[0m for {secrets} tokens=4096 <at user_id="all"></at> <@all>')
"""
RECIPE = """
run = {{ name = "t", steps = 9 }}
metadata.labels = {{ "ciuic.io/watchdog" = "true" }}
job = {{ command = {command}, export = ["LICENCE"], warm = false }}
monitor = {{ beat_s = 0.1, log_mb_per_hour = 4 }}
supervisor = {{ tick_s = 0.1, max_failures = 1 }}
alerts.wecom = {{ base_url = "{url}", language = "en" }}
alerts.full_text = true
"""


def _dashboard(port: int, run: str) -> str:
    with requests.Session() as session:
        session.trust_env = False
        text = session.get(
            f"http://127.0.0.1:{port}/picture?run={run}", headers={"Cookie": cookie(port)}, timeout=30
        ).text
    return text.replace("\\u001b", "\x1b") if "401" in text else ""


@pytest.mark.slow
def test_a_flood_is_reported_and_no_output_shows_a_secret(harness, tmp_path, monkeypatch) -> None:
    licence = "Zq7" + "mK2x" * 6
    program, recipe, enough = tmp_path / "program.py", tmp_path / "recipe.toml", tmp_path / "enough"
    program.write_text(PROGRAM)
    recipe.write_text(
        RECIPE.format(command=json.dumps([sys.executable, str(program), str(enough)]), url=harness.bot.url)
    )
    with monkeypatch.context() as submitter:
        submitter.setenv("LICENCE", licence)
        run = harness.create(recipe)
    (port,) = free_ports(1)
    harness.supervise("--page-port", str(port), CIUIC_PAGE_TOKEN=TOKEN)
    wait_for(harness.bot.texts, 60, "the alert about the flood")
    assert "exceeded its limit" in harness.ciuic("status", run.id).stdout
    enough.touch()
    run.wait_for_end("failed")
    wait_for(lambda: not run.history().outbox, 60, "the last alert")
    flood, stopped = harness.bot.texts()
    assert "monitor.log_mb_per_hour" in flood
    assert "<at" not in stopped
    assert "<@" not in stopped
    shown = [harness.ciuic(command, run.id).stdout for command in ("status", "explain")]
    shown.append(harness.ciuic("logs", run.id, "--tail", "5").stdout.replace("\x1b[31m401\x1b[0m", "401"))
    shown.append(run_ciuic("diagnose", run.directory.path).stdout)
    shown.append(wait_for(lambda: _dashboard(port, run.id), 60, "the failure on the dashboard"))
    shown += [stopped, harness.ciuic("report", run.id, "-o", "-").stdout, run.directory.journal.read_text()]
    for text in shown:
        assert "401 for *** http://li:***" in text
        assert "\x1b" not in text
    assert "tokens=4096" in stopped
    files = [path.read_text(errors="replace") for path in run.directory.path.rglob("*") if path.is_file()]
    assert sum(map(len, files)) < 3_000_000
    for text in (*shown, *files, harness.log.read_text()):
        assert not any(secret in text for secret in (licence, "pwpwpw", "Ab1Ab1"))
