"""Checksums of the parts of a file, with which several readers can verify one large file."""

from dataclasses import dataclass

import xxhash

MOST_BYTES = 256 << 20
_LEAST_BYTES = 64 << 10
_PER_FILE = 8
_DIGITS = 16  # of one checksum in hex


@dataclass(frozen=True, kw_only=True)
class Blocks:
    """`xxh3` joins the hex checksums of a file's blocks of `size` bytes; the last block may be shorter.

    `of` is the checksum of the whole file that they describe: a tool that replaces a file may not know of blocks.
    """

    size: int
    xxh3: str
    of: str

    def checksums(self) -> list[str]:
        return [self.xxh3[at : at + _DIGITS] for at in range(0, len(self.xxh3), _DIGITS)]

    def describe(self, size: int, xxh3: str) -> bool:
        """Whether they cover the file with this size and checksum."""
        return self.of == xxh3 and size > 0 and len(self.xxh3) == _DIGITS * -(-size // self.size)


def decode_blocks(value: object) -> Blocks | None:
    """The blocks in a manifest's entry. None when it has no usable ones: the file is then verified whole."""
    match value:
        case {"size": int(size), "xxh3": str(xxh3), "of": str(of)} if size > 0:
            return Blocks(size=size, xxh3=xxh3, of=of)
        case _:
            return None


def block_size_for(file_size: int) -> int:
    """Small enough to share a file of about this size evenly, large enough to keep the manifest short."""
    return min(MOST_BYTES, max(_LEAST_BYTES, file_size // _PER_FILE))


class BlockHasher:
    """Computes the checksums of the blocks while a file is written."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._left = size
        self._states = [xxhash.xxh3_64()]

    def update(self, data: memoryview) -> None:
        while len(data):
            if not self._left:
                self._states.append(xxhash.xxh3_64())
                self._left = self._size
            part, data = data[: self._left], data[self._left :]
            self._states[-1].update(part)
            self._left -= len(part)

    def blocks(self, whole: str) -> Blocks | None:
        """Of the file with the checksum `whole`; None when it is a single block."""
        if len(self._states) == 1:
            return None
        return Blocks(size=self._size, xxh3="".join(state.hexdigest() for state in self._states), of=whole)
