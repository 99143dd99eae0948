"""Reading prepared data from a folder."""

from ciuic.formats.data.staged import read_exactly
from ciuic.replicas import data_sources


def test_a_read_gets_its_own_shard_although_another_thread_evicts_it(tmp_path, monkeypatch):
    for name in "abc":
        (tmp_path / name).write_text(name)
    source = data_sources.FolderSource(tmp_path)

    def interrupted(*arguments):
        monkeypatch.setattr(data_sources, "read_exactly", read_exactly)
        for other in "bc":  # the second gets the number of the first descriptor
            source.read(other, 0, 1)
        return read_exactly(*arguments)

    monkeypatch.setattr(data_sources, "_OPEN", 1)
    monkeypatch.setattr(data_sources, "read_exactly", interrupted)
    assert source.read("a", 0, 1) == b"a"
    source.close()
