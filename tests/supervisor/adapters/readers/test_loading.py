"""The supervisor knows when a script has failed within the load of a snapshot."""

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.layout import RunDir
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry


def test_a_load_ends_with_the_start_of_its_own_training(tmp_path):
    run = RunDir(path=tmp_path)
    reader = SavesReader(run)

    def after(kind, training, step=None):
        Ledger(run).add(LedgerEntry(kind, 1, 2, training=training, step=step))
        reader.refresh()
        return reader.facts((1, 2)).loading

    assert [after(Kind.STARTED, "a"), after(Kind.LOADING, "a", 57), after(Kind.STARTED, "a", 57)] == [
        0,
        57,
        0,
    ]
    assert [after(Kind.STARTED, "b"), after(Kind.LOADING, "b", 3)] == [0, 3]
    assert reader.facts((1, 3)).loading == 0
