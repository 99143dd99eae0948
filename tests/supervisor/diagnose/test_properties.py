"""Seeded properties of the log reader: it takes any bytes, and its work grows in proportion to the input."""

import io
import json
import random
import sys

import pytest

from ciuic.supervisor.diagnose import progress
from ciuic.supervisor.diagnose.catalogue import load
from ciuic.supervisor.diagnose.live import the_gate
from ciuic.supervisor.diagnose.ranking import judge
from ciuic.supervisor.diagnose.read import blocks
from ciuic.supervisor.diagnose.run import Outcome, diagnose
from ciuic.supervisor.diagnose.scan import scan
from ciuic.supervisor.diagnose.show import told
from tests.supervisor.diagnose.test_cases import CASES, MARK, logs_of

LINES = [
    line.encode()
    for case in CASES.values()
    for log in logs_of(case).values()
    for line in log.replace(MARK, "").splitlines()
]
ODD = (
    b"\r",
    b"\0" * 20,
    b"\x1b[",
    b"\xff\xfe",
    b"\xef\xbb\xbf",
    b"9" * 5000,
    "²٣".encode(),
    b"[rank1]: ",
    b"\n",
)


def damaged_log(chance):
    """Runs of real lines, with odd bytes put in at random places."""
    starts = [chance.randrange(len(LINES)) for _ in range(4)]
    data = bytearray(b"\n".join(line for start in starts for line in LINES[start : start + 6]))
    for _ in range(chance.randrange(8)):
        at = chance.randrange(len(data) + 1)
        data[at : at + chance.randrange(3)] = chance.choice((*ODD, chance.randbytes(6)))
    return bytes(data)


def judged(files):
    scans = [scan(parts, f"{number}.log", number, load(), the_gate()) for number, parts in enumerate(files)]
    return judge(scans, load())


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_any_bytes_give_a_diagnosis_that_points_into_the_logs(seed):
    chance = random.Random(seed)
    for _ in range(60):
        logs = [b"".join(blocks(io.BytesIO(damaged_log(chance)))) for _ in range(chance.randint(1, 3))]
        found = judged([log] for log in logs)
        json.dumps(found.json(), ensure_ascii=False).encode()
        assert all(told(Outcome(diagnosis=found, problems=(), files=len(logs)), "zh"))
        if found.failed:
            assert 1 <= found.line <= logs[int(found.file[0])].count(b"\n") + 1
        diagnose(
            ["-"], io.BytesIO(chance.choice((b"\x1f\x8b", b"BZh", b"\xff\xfe", b"")) + chance.randbytes(99))
        )


@pytest.mark.parametrize(
    "line", ["[rank{}]: ValueError: x", "exit code {}", "step {} loss 2", "Killed, rank {}, nranks {}"]
)
def test_a_number_of_thousands_of_digits_is_read(line):
    log = f"CUDA out of memory\n{line}\n".replace("{}", "7" * 5000)
    assert judged([[log.encode()]]).entry.name == "cuda-out-of-memory"


def calls(work):
    """The number of function calls, in Python and in C, that this work makes."""
    count = 0

    def counter(*_):
        nonlocal count
        count += 1

    before = sys.getprofile()
    sys.setprofile(counter)
    try:
        work()
    finally:
        sys.setprofile(before)
    return count


TRACE = '[rank{0}]: Traceback (most recent call last):\n[rank{0}]:   File "a.py", line 1, in <module>\n'
SHAPES = {
    "errors between steps": "ERROR CUDA out of memory\nstep {0} loss 2\n",
    "unfinished tracebacks": TRACE + "rank 99999 ended: exit code 1\nStarting training\n",
    "a traceback of each rank": TRACE + "[rank{0}]: ValueError: x\n",
    "restarts": "srun: error: n1: task {0}: Killed\nwill restart worker group\n",
    "deaths": "failed (exitcode: 1) local_rank: {0} \nKilled\n",
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("one_file", [True, False], ids=["lines", "files"])
def test_work_is_linear(shape, one_file):
    def work(size):
        parts = [SHAPES[shape].format(number).encode() for number in range(size)]
        return calls(lambda: judged([[b"".join(parts)]] if one_file else [[part] for part in parts]))

    work(1)  # loads the catalogue
    assert work(120) < 3.3 * work(40)


def test_the_search_for_line_ends_is_linear():
    """A search inside C makes no calls, so count the bytes that it may pass."""
    searched = 0

    class Counted(bytes):
        def __getitem__(self, part):
            return Counted(super().__getitem__(part))

        def find(self, what, start=0, end=None):
            nonlocal searched
            found = super().find(what, start, end)
            searched += (found if found >= 0 else end or len(self)) - start
            return found

        def rfind(self, what, start=0, end=None):
            nonlocal searched
            found = super().rfind(what, start, end)
            searched += (end or len(self)) - max(found, start)
            return found

    log = Counted(b"".join(b"step %d loss 2.5 and more words\n" % number for number in range(2000)))
    counter = progress.Progress()
    counter.take(log, 0, len(log))
    assert counter.count == 2000
    assert searched < 40 * len(log)
