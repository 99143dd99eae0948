"""What is said of logs without an end, of earlier attempts, of other encodings and of secrets."""

import codecs
import secrets

import pytest

from ciuic.supervisor.diagnose.lines import pieces
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.run import diagnose
from ciuic.supervisor.diagnose.show import told

CRASH = 'Traceback (most recent call last):\n  File "train.py", line 4, in <module>\nValueError: {}\n'
KILL = "slurmstepd: error: *** {} ON n1 CANCELLED AT 2025-03-01T10:00:14 DUE TO TIME LIMIT ***"


def read(tmp_path, data):
    path = tmp_path / "log"
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    outcome = diagnose([str(path)])
    return outcome.diagnosis.json(), "\n".join(told(outcome, "en"))


@pytest.mark.parametrize(
    ("log", "cause", "outcome"),
    [
        ("step 7/100 loss 2.1\n", "no-end-recorded", "unknown"),
        ("step 100/100 loss 2.1\n", "no-failure", "finished"),
        ("step 7/100 loss 2.1\nTraining finished\n", "no-failure", "finished"),
        ("step 7/100 loss 2.1\n" + "\0" * 900, "log-torn", "failed"),
    ],
)
def test_a_log_is_called_finished_only_if_it_shows_an_end(tmp_path, log, cause, outcome):
    facts, words = read(tmp_path, log)
    assert (facts["cause"], facts["outcome"]) == (cause, outcome)
    assert ("may still be running" in words) == (outcome == "unknown")
    assert ("Last written: " in words) == (outcome == "unknown")
    assert ("step 7/100" in words) == (outcome != "finished")


@pytest.mark.parametrize(
    ("last", "hours", "cause"),
    [
        ("1/28 [00:31<14:22, 31.96s/it]", 0, "no-end-recorded"),
        ("1/28 [00:31<14:22, 31.96s/it]", 5, "log-abandoned"),
        ("1/28 [50:00<22:30:00, 3000.00s/it]", 5, "no-end-recorded"),
        ("step 1/28 loss 2.1", 5, "no-end-recorded"),  # printed lines may wait in a buffer for hours
        ("step 1/28 loss 2.1", 30, "log-abandoned"),
        ("step 28/28 loss 2.1", 30, "no-failure"),
    ],
)
def test_only_overdue_progress_shows_that_a_job_has_stopped(tmp_path, last, hours, cause):
    path = tmp_path / "log"
    path.write_text(f"  4%|# | {last}")
    now = path.stat().st_mtime + hours * 3600
    assert diagnose([str(path)], now=now).diagnosis.entry.name == cause


def test_an_attempt_that_never_trained_is_not_said_to_have_continued(tmp_path):
    for number, log in ((1, "FATAL:   could not open image a.sif\n"), (2, CRASH.format("boom"))):
        path = tmp_path / "attempts" / f"000{number}" / "submission" / "job.out"
        path.parent.mkdir(parents=True)
        path.write_text(log)
    words = "\n".join(told(diagnose([str(tmp_path)]), "en"))
    assert "container-start: from an earlier attempt" in words
    assert "continued" not in words


def test_a_bar_before_a_notice_on_its_line_came_before_it():
    bar = "".join(f"\r {step}/9 [08:00<16:00, 480.00s/it]" for step in range(9))
    found = diagnose_lines((KILL.format("JOB 7"), bar + KILL.format("STEP 7.0"), "Received 15 death signal"))
    assert found.entry.name == "slurm-time-limit"


def test_many_restarts_leave_room_for_the_last_attempt():
    attempts = [f"{CRASH.format(number)}will restart worker group" for number in range(100)]
    assert diagnose_lines((*attempts, CRASH.format("last"))).text == "ValueError: last"


@pytest.mark.parametrize(
    "encode",
    [
        lambda text: text.encode("utf-16"),
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.replace("\n", "\r\n").encode(),
    ],
    ids=["utf-16", "bom", "cr", "crlf"],
)
def test_other_encodings_and_line_ends_read_as_plain_utf8(tmp_path, encode):
    log = CRASH.format("数据文件格式错误") + "step 1 loss 2\n"
    assert read(tmp_path, encode(log)) == read(tmp_path, log)
    assert read(tmp_path, log)[0]["text"] == "ValueError: 数据文件格式错误"


@pytest.mark.parametrize(("words", "encoding"), [("données répétées", "cp1252"), ("数据文件格式错误", "gbk")])
def test_no_encoding_is_guessed(tmp_path, words, encoding):
    facts, _ = read(tmp_path, CRASH.format(words).encode(encoding))
    assert facts["text"] == "ValueError: " + words.encode(encoding).decode(errors="replace")


@pytest.mark.parametrize("log", [CRASH, "login with {}\nsrun: error: n1: task 0: Exited with exit code 3\n"])
def test_secrets_are_masked(tmp_path, monkeypatch, log):
    shaped, known = "hf_" + secrets.token_hex(17), secrets.token_hex(12)
    monkeypatch.setenv("SERVICE_PASSWORD", known)
    facts, words = read(tmp_path, log.format(f"{shaped} and {known}"))
    assert "*** and ***" in words
    assert not any(secret in f"{facts}{words}" for secret in (shaped, known))


@pytest.mark.parametrize(("code", "cause"), [(9, "signal"), (1, "unexplained")])
def test_mpich_names_the_signal_that_it_first_gave_as_an_exit_code(code, cause):
    named = "YOUR APPLICATION TERMINATED WITH THE EXIT STRING: Killed (signal 9)"
    found = diagnose_lines(("=   RANK 3 PID 7 RUNNING AT n1", f"=   EXIT CODE: {code}", named))
    assert (found.cause, found.suspect_rank) == (cause, 3)


def test_records_joined_on_one_line_read_as_separate_lines():
    records = (
        "[E Group.cpp:4] We are taking the entire process down.",
        "terminate called after throwing an instance of 'std::runtime_error'",
        "what(): NET/IB : Got completion from peer 10.0.0.2<7> with error 12",
    )
    joined = "[rank5]:" + " ".join(records)
    assert pieces(joined) == [f"[rank5]:{record}" for record in records]
    assert diagnose_lines((joined,)).cause == "network"


@pytest.mark.parametrize(
    ("between", "error", "cause"),
    [
        (
            "worker exited with code 1",
            "FileNotFoundError: [Errno 2] No such file or directory: 'a.txt'",
            "traceback",
        ),
        ("reading the list", "FileNotFoundError: [Errno 2] No such file or directory: 'a.txt'", "data"),
        ("worker exited with code 1", "OSError: [Errno 116] Stale file handle", "filesystem"),
    ],
)
def test_a_file_that_a_failed_child_did_not_write_is_not_the_cause(between, error, cause):
    child = ('  File "child.py", line 2, in fit', "AttributeError: no attribute 'x'")
    parent = (*CRASH.splitlines()[:2], error)
    assert diagnose_lines((*child, between, *parent)).cause == cause
