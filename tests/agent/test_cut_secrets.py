"""Where the agent cuts a text, no part of a secret stays behind that masking would no longer recognize."""

import sys

import pytest

from ciuic.agent import containment
from ciuic.agent.child import Child
from ciuic.agent.command.sbatch.output import streams
from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.formats.layout import RunDir
from ciuic.formats.spool import Redirection
from ciuic.slurm.sbatch import job_output
from ciuic.system.masking import first_words, mask_lines, masker
from tests.waiting import wait_for

SECRET = "first-half-0123-second-half-4567"
MASK = masker({"HF_TOKEN": SECRET})
MIB = 1024 * 1024


def backlog(end: bytes = b"\n") -> bytes:
    """10 MiB, of which the last begins in the middle of the secret."""
    last = SECRET[16:].encode() + end + b"next\n"
    return b"." * (9 * MIB) + b" " + SECRET[:16].encode() + last.ljust(MIB - 1, b".") + b"\n"


@pytest.fixture(params=["batch step", "worker"])
def logged(request, tmp_path):
    """Writes each piece to the user's file and has it read back; returns the masked lines. None empties the file."""

    def of_batch_step(file, pieces) -> list[str]:
        stream, _ = streams(file.fileno(), file.fileno(), wanted=Redirection.NONE)
        return [line for _ in pieces for line in mask_lines(stream.read()[0], MASK)]

    def of_worker(file, pieces) -> list[str]:
        log = NodeLog(tmp_path / "log", 0, stderr=NodeLog(tmp_path / "stderr"))
        log.mask = MASK
        output = WorkerOutput(log, 1, 0, file=file.fileno())
        for _ in pieces:
            output.drain()
        output.close_writer()
        output.close()
        log.close()
        lines = (tmp_path / "log").read_text().splitlines()
        return [line.partition("| ")[2] for line in lines if " r0 " in line]

    def written(file, pieces):
        for piece in pieces:
            if piece is None:
                file.truncate(0)
            else:
                yield file.write(piece)

    def run(*pieces: bytes | None) -> list[str]:
        with (tmp_path / "out").open("ab", buffering=0) as file:
            return (of_worker if request.param == "worker" else of_batch_step)(file, written(file, pieces))

    return run


def leaks(lines: list[str]) -> list[str]:
    return [line[:40] for line in lines if "-half" in line]


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
def test_a_skipped_backlog_ends_with_its_line(logged, end):
    lines = logged(b"begun", backlog(end))
    assert not leaks(lines)
    assert lines[0] == "next"


def test_so_does_that_of_a_file_that_was_emptied(logged):
    assert not leaks(logged(b"old\n" * (3 * MIB), None, backlog()))


def test_a_skipped_line_may_end_in_a_later_read(logged):
    lines = logged(b"." * (9 * MIB) + SECRET[:16].encode(), SECRET[16:].encode() + b"\nnext\n")
    assert lines == ["next"]


def test_a_long_line_is_cut_before_a_secret(logged):
    words = "abc " * (16 * 1024 - 4)
    assert logged(f"{words}{SECRET} and more\n".encode()) == [f"{words} … (cut)"]


def test_a_contained_error_is_cut_before_a_secret(monkeypatch):
    monkeypatch.setattr(containment, "_failed", set())
    monkeypatch.setattr(containment, "_unreported", [])
    with containment.contained("a part"):
        raise ValueError("abc " * 43 + SECRET)
    told = []
    containment.report_failures(told.append)
    assert "ValueError: abc" in told[0]
    assert not leaks([MASK(told[0])])


def test_the_last_words_of_a_helper_are_cut_before_a_secret():
    words = "abc " * 71
    child = Child([sys.executable, "-S", "-c", f"raise SystemExit({words + SECRET!r})"], errors=True)
    wait_for(lambda: child.reports() or "abc" in child.last_words, what="its last words")
    child.end()
    assert child.last_words == f"{words} … (cut)"


def test_the_end_of_a_jobs_output_begins_with_a_whole_line(tmp_path):
    place = RunDir(path=tmp_path).attempt(1)
    place.submission.mkdir(parents=True)
    (place.submission / "7_0_log.out").write_text(SECRET + "\nlast".rjust(job_output._TAIL - 16, "."))
    assert job_output.launch_lines(place) == ["last"]


def test_a_cut_leaves_no_word_of_a_passphrase():
    phrase = "first-half, second-half and the end"
    text = first_words(f"login with {phrase}" + "." * 50, 47)
    assert masker({"DB_PASSWORD": phrase})(text) == "login with *** … (cut)"


def test_a_private_key_is_masked_without_its_first_line():
    lines = ["step 3: loss 2.5", "QUJD" * 16, "REVG" * 16, "-----END " + "PRIVATE KEY-----"]
    assert mask_lines(lines, MASK) == [lines[0], "***", "***", lines[-1]]


def test_a_line_of_a_private_key_is_masked_alone_but_no_digest():
    others = ["0f" * 32, "/Data" * 13]
    assert mask_lines(["a2V5" * 16, "a2V5Q" * 14, *others], MASK) == ["***", "***", *others]
