"""Reads prepared conversations as packed samples."""

import bisect
import logging
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from ciuic.config.conversations import WORD, packing_of, packing_problem, record_lengths
from ciuic.config.sections.data import SUPERVISED_BIT, Data
from ciuic.formats.data.sampling import permuted
from ciuic.replicas.data_sources import Source
from ciuic.trainer.data.reader import SplitReader
from ciuic.trainer.runtime.errors import ConfigError

log = logging.getLogger(__name__)


IGNORED = -100  # the label that cross_entropy skips
INPUTS, LABELS, POSITIONS, RECORDS = range(4)  # the rows of a packed sample


def pack(records: Sequence[npt.NDArray[Any]], length: int) -> npt.NDArray[np.int64]:
    """One sample, shape (4, length), of records whose labels carry SUPERVISED_BIT.

    Positions restart in each record and in the padding. Records are numbered from 1; padding has number 0.
    """
    sample: npt.NDArray[np.int64] = np.zeros((4, length), dtype=np.int64)
    sample[LABELS] = IGNORED
    start = 0
    for number, words in enumerate(records, start=1):
        tokens = words.astype(np.int64) & (SUPERVISED_BIT - 1)
        end = start + len(tokens) - 1
        sample[INPUTS, start:end] = tokens[:-1]
        sample[LABELS, start:end] = np.where(words[1:] >= SUPERVISED_BIT, tokens[1:], IGNORED)
        sample[POSITIONS, start:end] = np.arange(end - start)
        sample[RECORDS, start:end] = number
        start = end
    sample[POSITIONS, start:] = np.arange(length - start)
    return sample


class ConversationReader(SplitReader):
    """One split of conversation data. A sample depends only on the data, the length and `data.long_records`."""

    def __init__(
        self, source: Source, split: str, data: Data, *, length: int, stage: Path | None = None
    ) -> None:
        """Pack the records; this reads their lengths only and keeps 8 bytes for each.

        Raises:
            ConfigError: the split is damaged or yields no sample.
        """
        super().__init__(source, split, stage)
        try:
            lengths = record_lengths(self._index["splits"][split], source.whole)
        except OSError as error:
            raise ConfigError(f"[data] path: {source.where}: {error}") from error
        self._packing = packing = packing_of(lengths, data, length)
        if problem := packing_problem(split, packing, data, length):
            raise ConfigError(f"[data] path: {source.where}: {problem}")
        self.samples, self._length = packing.sequences, length
        counts = np.asarray(lengths)
        # Byte offsets of the records, shortest first. Truncated ones directly follow those that fill a sample.
        order = np.argsort(counts, kind="stable")
        self._offsets = ((np.cumsum(counts, dtype=np.int64) - counts) * WORD)[order]
        firsts = np.searchsorted(counts[order], np.array(list(packing.sizes)) + 1)
        self._first_of_size = dict(zip(packing.sizes, np.ravel(firsts).tolist(), strict=True))
        self._shard_starts = [0, *accumulate(shard.size for shard in self._shards)]
        log.info(
            "data: %s (%s): %d conversations packed into %d samples, %.1f %% padding",
            source.where,
            split,
            packing.sizes.total(),
            self.samples,
            100 * (1 - packing.density),
        )
        if packing.too_long:
            text = "data: %s (%s): %d of %d conversations exceed the sequence length (data.long_records = %s)"
            log.warning(text, source.where, split, packing.too_long, packing.records, data.long_records)

    def sample(self, number: int) -> npt.NDArray[np.int64]:
        """One packed sample, shape (4, length).

        Raises:
            OSError: its records cannot be read.
        """
        return pack([self._record(*member) for member in self._packing.members(number)], self._length)

    def _record(self, size: int, index: int) -> npt.NDArray[np.uint32]:
        # Shuffled, so that a source sorted by topic does not fill a sample with one topic.
        index = permuted(index, self._packing.sizes[size], size)
        offset = int(self._offsets[self._first_of_size[size] + index])
        shard = bisect.bisect_right(self._shard_starts, offset) - 1
        content = self.bytes.read(self._shards[shard], offset - self._shard_starts[shard], (size + 1) * WORD)
        return np.frombuffer(content, dtype="<u4")
