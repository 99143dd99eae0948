"""Verifies a checkpoint's files on all ranks, each reading an equal share of the bytes."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

import xxhash

from ciuic.formats.checkpoints.manifest import ManifestError, Shard, check_shard
from ciuic.messages import Message
from ciuic.trainer.runtime.shared_reads import Member, SharedReads

_READ = 4 << 20  # bytes between two signs of progress


@dataclass(frozen=True, kw_only=True)
class Block:
    """The bytes [offset, offset + size) of a shard, and their checksum."""

    shard: Shard
    offset: int
    size: int
    xxh3: str


def first_flaw(team: SharedReads, directory: Path, shards: Sequence[Shard]) -> str:
    """The reason that `manifest.examine` gives for these files, "" when they are intact.

    Rank 0 confirms what another rank finds: one node with a bad mount must not cost the run its checkpoints. When it
    finds the block intact, the other rank ends with an OSError, which names it as the cause.
    """
    for rank, found in enumerate(team.on_all(partial(_flaws_of_share, directory, shards, 1))):
        for block, reason in found:
            if rank and not team.on_leader(partial(_flaw, directory, block)):
                team.on_all(partial(_fail, rank, f"{directory}: {reason}"))
            return reason
    return ""


def damaged_shards(team: SharedReads, directory: Path, shards: Sequence[Shard]) -> list[Shard]:
    """All shards that are missing or damaged."""
    found = team.on_all(partial(_flaws_of_share, directory, shards, None))
    paths = {block.shard.path for flaws in found for block, _ in flaws}
    return [shard for shard in shards if shard.path in paths]


def share_of(sizes: Sequence[int], rank: int, ranks: int) -> list[int]:
    """Which items of these sizes a rank takes: a consecutive run of about 1 / `ranks` of the bytes.

    Files are listed in the order of the ranks that wrote them, so a rank mostly reads what it loads next from the
    page cache.
    """
    total, start, found = max(1, sum(sizes)), 0, []
    for number, size in enumerate(sizes):
        if min(ranks - 1, (2 * start + size) * ranks // (2 * total)) == rank:
            found.append(number)
        start += size
    return found


def _blocks(shard: Shard) -> Iterator[Block]:
    blocks = shard.blocks
    if blocks is None or not blocks.describe(shard.size, shard.xxh3):
        yield Block(shard=shard, offset=0, size=shard.size, xxh3=shard.xxh3)
        return
    for offset, xxh3 in zip(range(0, shard.size, blocks.size), blocks.checksums(), strict=True):
        yield Block(shard=shard, offset=offset, size=min(blocks.size, shard.size - offset), xxh3=xxh3)


def _flaws_of_share(
    directory: Path, shards: Sequence[Shard], most: int | None, member: Member
) -> list[tuple[Block, str]]:
    """The first `most` damaged blocks of this rank's share, with the reasons."""
    blocks = [block for shard in shards for block in _blocks(shard)]
    mine = [blocks[at] for at in share_of([block.size for block in blocks], member.rank, member.size)]
    return list(islice(((block, why) for block in mine if (why := _flaw(directory, block, member))), most))


def _flaw(directory: Path, block: Block, member: Member) -> str:
    path = directory / block.shard.path
    try:
        check_shard(path, block.shard, deep=False)
        intact = _checksum(path, block, member.moved) == block.xxh3
    except (ManifestError, OSError) as error:
        return str(error)
    return "" if intact else Message("manifest.checksum", path=block.shard.path)


def _checksum(path: Path, block: Block, moved: Callable[[int], None]) -> str:
    state, left = xxhash.xxh3_64(), block.size
    with path.open("rb") as file:
        file.seek(block.offset)
        while left and (data := file.read(min(left, _READ))):
            state.update(data)
            left -= len(data)
            moved(len(data))
    return state.hexdigest()


def _fail(rank: int, reason: str, member: Member) -> None:
    if member.rank == rank:
        raise OSError(f"rank {rank} cannot read a checkpoint that is intact for rank 0: {reason}")
