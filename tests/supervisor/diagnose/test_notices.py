"""Harmless output before a failure changes neither its class nor the advice to retry."""

import io

import pytest

from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.run import diagnose

HEADER = 'Traceback (most recent call last):\n  File "train.py", line 4, in <module>\n    main()'
NOTICES = [
    "No module named 'fastnorm'",
    "Failed to import fused_ops: No module named 'fused_ops'",
    "NET/Plugin : libnet.so: cannot open shared object file: No such file or directory",
    "sh: 1: lspci: not found",
    "/home/a/.bashrc: line 9: /opt/site.sh: No such file or directory",
    "No checkpoint found in out/",
    "Scanning labels: 80 images, 0 corrupt",
    "AttributeError: 'MessageFactory' object has no attribute 'GetPrototype'",
    "'Max retries exceeded with url: /m' thrown while requesting HEAD https://example.org/m",
    f"A matching Triton is not available\n{HEADER}\nModuleNotFoundError: No module named 'triton'",
    "{'loss': 3.5, 'grad_norm': nan}",
]
ENDINGS = {
    "comm-timeout": "[rank1]: Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4)",
    "signal": "srun: error: n1: task 0: Killed",
    "cancelled": "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2025-03-01T10:00:14 ***",
}


def live(log):
    return diagnose_lines(tuple(log.split("\n")))


@pytest.mark.parametrize("cause", ENDINGS)
def test_a_notice_is_not_the_cause(cause):
    found = {notice: live(f"{notice}\nbuilding the model\n{ENDINGS[cause]}").cause for notice in NOTICES}
    assert {notice: other for notice, other in found.items() if other != cause} == {}


@pytest.mark.parametrize(
    ("first", "cause"),
    [
        ("/env/bin/python: No module named trainer", "import"),
        ("No module named 'trainer'\nsrun: error: n1: task 0: Exited with exit code 1", "import"),
        ("node2: bash: python: command not found", "launch"),
        ("{'loss': nan, 'grad_norm': nan}", "nan"),
    ],
)
def test_what_ended_a_process_still_explains_its_peers(first, cause):
    assert live(f"{first}\n{ENDINGS['comm-timeout']}").cause == cause


@pytest.mark.parametrize("cause", ["comm-timeout", "signal"])
def test_a_traceback_that_breaks_off_does_not_hide_an_earlier_failure(cause):
    assert live(f"{ENDINGS[cause]}\n{HEADER}").cause == cause
    assert live(f"Error executing job with overrides: []\n{HEADER}").cause == "traceback"


def test_last_words_are_shown_with_their_line_and_without_secrets(monkeypatch):
    monkeypatch.setenv("STORE_TOKEN", "placeholder-0123456789")
    log = (
        "starting\nfailed to connect to the registry as placeholder-0123456789\n"
        f"{HEADER}\nsubprocess.CalledProcessError: Command 'x' returned non-zero exit status 1.\n"
    )
    facts = diagnose(["-"], io.BytesIO(log.encode())).diagnosis.json()
    assert (facts["class"], facts["line"]) == ("network", 2)
    assert "0123456789" not in str(facts)
