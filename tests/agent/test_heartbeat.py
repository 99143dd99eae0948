"""The heartbeat of an agent whose loop waits for an NFS 4 delegation."""

import time
from types import SimpleNamespace

import pytest

from ciuic.agent import heartbeat
from ciuic.formats.protocol.heartbeat import read_beat


def test_the_last_beat_is_repeated_for_three_minutes(tmp_path, monkeypatch):
    reporter = heartbeat.Reporter(
        path=tmp_path / "n1", period_s=1.0, beat=heartbeat.first_beat("n1", 1, 1, "n1")
    )
    sequences = []

    def sleep(_seconds):
        sequences.append(read_beat(reporter.path).sequence)
        if len(sequences) > 200:
            raise TimeoutError

    monkeypatch.setattr(
        heartbeat, "time", SimpleNamespace(monotonic=lambda: len(sequences), sleep=sleep, time=time.time)
    )
    reporter.write(heartbeat.Report(), {}, 0.0)
    with pytest.raises(TimeoutError):
        reporter.repeat_while_blocked()
    assert sequences[:5] == [1, 1, 1, 2, 3]
    assert set(sequences[179:]) == {178}
    reporter.write(heartbeat.Report(), {}, 200.0)
    assert read_beat(reporter.path).sequence == 179
    reporter._file.close()
