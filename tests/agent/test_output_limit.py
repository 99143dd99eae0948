"""A flood of output is capped and keeps its end; ordinary output loses nothing."""

import os
import subprocess
import sys
from pathlib import Path

from ciuic.agent.command.sbatch.output import BatchStream
from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.agent.workers.output_limit import DEFAULT_MB_PER_HOUR, OutputLimit, abridged
from ciuic.supervisor.adapters.readers.tail import Tail
from tests.waiting import wait_for

FLOOD = "import sys\nfor _ in range(40): sys.stdout.write('again and again\\n' * 20000)\nsys.stdout.flush()\n1 / 0"


def test_weeks_of_verbose_output_lose_nothing() -> None:
    limit, minute = OutputLimit(DEFAULT_MB_PER_HOUR, 0.0), "x" * 3_000_000
    assert limit.admit(0, "x" * 50_000_000, 0.0)
    assert all(limit.admit(0, minute, 60.0 * number) for number in range(1, 4 * 7 * 24 * 60))


def test_no_limit_admits_everything() -> None:
    assert OutputLimit(0, 0.0, free_bytes=1).admit(0, "x" * 5_000_000, 0.0)


def test_a_day_of_flood_stays_far_below_the_rate_and_then_all_is_written_again() -> None:
    limit, line, written = OutputLimit(DEFAULT_MB_PER_HOUR, 0.0), "x" * 10_000, 0
    for now in range(0, 86_400, 5):
        limit.skip(100_000_000, now)
        written += sum(len(line) for _ in range(7) if limit.admit(0, line, now))
        written += sum(map(len, limit.sample(now)[1])) if limit.due(now) else 0
    assert 0 < written < 200e6
    assert limit.exceeded
    assert limit.due(86_400)
    assert limit.admit(0, line, 86_400)


def test_a_loud_rank_does_not_displace_the_error_of_a_quiet_one() -> None:
    limit = OutputLimit(0.001, 0.0)
    for rank, line in [(0, "x" * 1000), (1, "the error"), *[(0, "x" * 1000)] * 500]:
        assert not limit.admit(rank, line, 0.0)
    omitted, lines = limit.sample(0.0)
    assert lines[0] == "the error"
    assert omitted + sum(map(len, lines[1:])) == 501_000


def test_an_abridged_chunk_keeps_whole_lines_a_traceback_and_its_end() -> None:
    noise, error = b"noise\n" * 50_000, b"[rank3]: Traceback (most recent call last):\n[rank3]: KeyError\n"
    kept = abridged(b"rest\n" + noise + error + noise + b"begun")
    assert kept.replace(b"noise\n", b"") == b"rest\n" + error + b"begun"
    assert len(kept) < 40_000


def test_a_flooding_program_runs_to_its_end_and_its_error_is_in_the_log(tmp_path: Path) -> None:
    log, tail = NodeLog(tmp_path / "log", 4), Tail(tmp_path / "log", whole=True)
    output, followed = WorkerOutput(log, 1, 0), bytearray()

    def ended() -> bool:
        output.drain()
        log.flush()
        followed.extend(tail.read(1 << 24))
        return not output.open

    with subprocess.Popen([sys.executable, "-S", "-c", FLOOD], stdout=output.writer, stderr=output.writer):
        output.close_writer()
        wait_for(ended, what="the end of the output")
    log.add(1, None, "rank 0 ended")
    log.close()
    text = (tmp_path / "log").read_bytes()
    assert followed + tail.read(1 << 24) == text
    assert len(text) < 1_500_000
    assert log.limit.omitted > 10_000_000
    assert b"bytes of output were left out" in text
    assert [line.partition(b"| ")[2] for line in text.splitlines()[-2:]] == [
        b"ZeroDivisionError: division by zero",
        b"rank 0 ended",
    ]
    stamps = [line[:24] for line in text.splitlines()]
    assert stamps == sorted(stamps)


def test_the_users_own_file_is_read_to_its_end_and_stays_whole(tmp_path: Path) -> None:
    with (tmp_path / "slurm.out").open("wb", buffering=0) as file:
        stream = BatchStream(file.fileno())
        size = file.write(b"again\n" * 4_000_000 + b"the error\n")
        lines, _ = stream.read()
    assert lines[-1] == "the error"
    assert (
        stream.skipped + sum(len(line) + 1 for line in lines)
        == size
        == (tmp_path / "slurm.out").stat().st_size
    )


def test_the_newest_lines_wait_for_space(tmp_path: Path) -> None:
    log = NodeLog(tmp_path / "log")
    saved, full = os.dup(log._descriptor), os.open("/dev/full", os.O_WRONLY)
    os.dup2(full, log._descriptor)
    for number in range(1000):
        log.add(1, 0, f"{number} {'x' * 1000}")
    log.flush()
    os.dup2(saved, log._descriptor)
    log.flush()
    log.close()
    os.close(saved)
    os.close(full)
    *kept, note = (line.partition("| ")[2] for line in (tmp_path / "log").read_text().splitlines())
    assert kept[-1].startswith("999 ")
    assert note.startswith(f"{1000 - len(kept)} earlier lines were lost")
