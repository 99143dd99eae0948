"""At a resume the ranks share the reading of the checkpoint, mark progress, and reject what one reader would."""

import json
import random
import shutil
from dataclasses import replace
from functools import partial

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Manifest
from ciuic.formats.checkpoints.shards import write_shard
from ciuic.states import Phase
from ciuic.trainer.checkpointing.verification import first_flaw, share_of
from ciuic.trainer.runtime.shared_reads import Member
from tests.trainer.runtime import programs
from tests.waiting import wait_for

pytestmark = pytest.mark.train

CHOOSE = "tests.trainer.checkpointing.choosing:choose"
MIB = 1 << 20
ONE_LARGE = {"model.pt": 4 * MIB, "empty.pt": 0, "rank-0.pt": 1000, "rank-1.pt": MIB // 4 + 1}
EQUAL = {f"rank-{rank}.pt": MIB for rank in range(4)}


def save(run, step, sizes, *, version=2):
    """A checkpoint of two ranks with files of these sizes."""
    directory = run.checkpoint(step, 1, 1)
    directory.mkdir(parents=True)

    def fill(size, file):
        file.expect(size)
        data = random.Random(size).randbytes(size)
        for start in range(0, size, 100_003):
            file.write(data[start : start + 100_003])

    shards = tuple(write_shard(directory, name, partial(fill, size), int) for name, size in sizes.items())
    if version == 1:
        shards = tuple(replace(shard, blocks=None) for shard in shards)
    numbers = {"step": step, "attempt": 1, "generation": 1, "world_size": 2, "tokens": 1, "position": 1}
    value = json.loads(Manifest(run=run.run_id, shards=shards, **numbers).encode())
    if version == 1:
        value = {key: item for key, item in value.items() if key != "xxh3"} | {"version": 1}
    (directory / manifest.NAME).write_text(json.dumps(value))
    return directory


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def resuming(bench, size, name="run", **sections):
    run = programs.ranks_of(bench, size, name, **sections)
    run.generations = 1
    return run


class InTurn:
    """Ranks that do their shares one after the other in this process."""

    def __init__(self, size: int) -> None:
        self._members = [Member(rank=rank, size=size, moved=lambda _: None) for rank in range(size)]

    def on_all(self, task):
        return list(map(task, self._members))

    def on_leader(self, task):
        return task(self._members[0])


@pytest.mark.parametrize(
    ("sizes", "version"), [(ONE_LARGE, 2), pytest.param(EQUAL, 1, marks=pytest.mark.slow)]
)
def test_the_bytes_of_one_rank_fall_with_the_number_of_ranks(bench, sizes, version):
    for size in (1, 2, 4):
        run = resuming(bench, size, f"of-{size}")
        directory = save(run.run, 3, sizes, version=version)
        found = programs.results(run, CHOOSE)
        assert {its["chosen"] for its in found} == {directory.name}
        assert sum(its["bytes"] for its in found) == sum(sizes.values())
        assert max(its["bytes"] for its in found) <= 1.25 * sum(sizes.values()) / size


def test_every_item_is_in_one_share_and_the_shares_are_even():
    chance = random.Random(1)
    for ranks in (1, 2, 3, 7, 64):
        for count in (0, 1, 5, 200):
            sizes = [chance.choice([0, 1, chance.randrange(1000)]) for _ in range(count)]
            shares = [share_of(sizes, rank, ranks) for rank in range(ranks)]
            assert [at for share in shares for at in share] == list(range(count))
            most = sum(sizes) / ranks + max(sizes, default=0)
            assert all(sum(sizes[at] for at in share) <= most for share in shares)


DAMAGES = {
    "none": lambda _: None,
    "first byte": lambda place: flip(place / "model.pt", 0),
    "end of a block": lambda place: flip(place / "model.pt", 3 * MIB - 1),
    "last byte": lambda place: flip(place / "rank-1.pt", -1),
    "longer": lambda place: (place / "empty.pt").write_bytes(b"x"),
    "shorter": lambda place: (place / "model.pt").write_bytes(b"x"),
    "missing": lambda place: (place / "rank-0.pt").unlink(),
    "directory": lambda place: ((place / "empty.pt").unlink(), (place / "empty.pt").mkdir()),
    "two": lambda place: (flip(place / "model.pt", -1), (place / "rank-1.pt").unlink()),
}


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("damage", DAMAGES)
def test_any_number_of_ranks_gives_the_reason_of_one_reader(bench, damage, version):
    directory = save(bench().run, 3, ONE_LARGE, version=version)
    DAMAGES[damage](directory)
    expected = manifest.examine(directory, deep=True)
    assert expected.valid == (damage == "none")
    for size in (1, 2, 3, 4, 16):
        assert manifest.examine(directory, deep=True, verify=partial(first_flaw, InTurn(size))) == expected


def test_the_blocks_of_a_replaced_file_are_ignored(bench):
    directory = save(bench().run, 3, {"model.pt": MIB})
    (shard,) = manifest.examine(directory, deep=False).manifest.shards
    flip(directory / "model.pt", 0)
    replaced = replace(shard, xxh3=manifest.digest_file(directory / "model.pt"))
    assert first_flaw(InTurn(2), directory, [shard])
    assert not first_flaw(InTurn(2), directory, [replaced])


def test_all_ranks_fall_back_or_refuse_alike(bench):
    run = resuming(bench, 3)
    older, newer = save(run.run, 3, EQUAL, version=1), save(run.run, 6, ONE_LARGE)
    flip(newer / "rank-1.pt", -1)
    generation = programs.start(run, CHOOSE)
    assert [its["chosen"] for its in programs.finish(run, generation)] == [older.name] * 3
    assert f"{newer.name} skipped: {manifest.examine(newer, deep=True).reason}" in generation.text()
    flip(older / "rank-2.pt", 0)
    run.extra["CIUIC_MIN_STEP"] = "1"
    (refusal,) = {its["chosen"] for its in programs.results(run, CHOOSE)}
    assert refusal.startswith("no valid checkpoint")


def test_a_rank_that_cannot_read_costs_no_checkpoint(bench):
    run = resuming(bench, 2)
    save(run.run, 3, EQUAL)
    generation = programs.start(run, CHOOSE, unreadable=save(run.run, 6, EQUAL).name, by=1)
    assert generation.codes() == [1, 1]
    assert "rank 1 cannot read a checkpoint that is intact for rank 0" in generation.text()
    assert not run.run.attempt(1).resume(2).exists()


def test_all_ranks_mark_progress_within_a_file_and_none_when_the_read_stands_still(bench):
    run = resuming(bench, 2)
    save(run.run, 3, {"rank-0.pt": 1000, "rank-1.pt": 12 * MIB}, version=1)
    generation = programs.start(run, CHOOSE, gated=1)

    def marks_after_some_rounds():
        for path in (run.run.path / "rounds-0", run.run.path / "rounds-1"):
            wait_for(path.exists, what=generation.text)
            goal = path.stat().st_size + 4
            wait_for(lambda path=path, goal=goal: path.stat().st_size >= goal)
        return [page.read().counter for page in generation.pages]

    try:
        for rank in (0, 1):  # rank 0 has read its file, and only waits from here on
            generation.until(lambda page: page.phase is Phase.LOAD, rank=rank)
        for read in (0, 1):
            before = marks_after_some_rounds()
            assert marks_after_some_rounds() == before
            (run.run.path / f"allow-{read}").touch()
            for rank, count in enumerate(before):
                generation.until(lambda page, count=count: page.counter > count, rank=rank)
    finally:
        (run.run.path / "allow-all").touch()
    programs.finish(run, generation)


@pytest.mark.parametrize("cut_off", [-1, 1])
def test_the_ranks_share_a_download_and_rank_0_gets_what_they_cannot(bench, tmp_path, cut_off):
    backup = tmp_path / "replicas"
    run = resuming(bench, 2, backup={"directory": str(backup)})
    directory = save(run.run, 3, EQUAL)
    shutil.copytree(run.run.checkpoints, backup / run.run.run_id)
    shutil.rmtree(directory)
    run.extra["CIUIC_MIN_STEP"] = "1"
    found = programs.results(run, CHOOSE, unreadable=str(backup), by=cut_off)
    assert [its["chosen"] for its in found] == [directory.name] * 2
    assert [its["bytes"] for its in found] == ([4 * MIB, 0] if cut_off == 1 else [2 * MIB, 2 * MIB])
    assert manifest.examine(directory, deep=True).valid


def test_the_trainer_saves_checksums_of_blocks(bench):
    """Under ZeRO 0 one file holds nearly everything."""
    run = bench(
        world_size=1,
        run={"steps": 1},
        schedule={"warmup": 0},
        data={"evaluate_interval_steps": 0},
        deepspeed={"zero_stage": 0},
        precision={"dtype": "fp32"},
    )
    run.train()
    total = manifest.examine(run.run.checkpoint(1, 1, 1), deep=True).manifest.size
    run.world_size = 4
    found = programs.results(run, CHOOSE)
    assert {its["chosen"] for its in found} == {run.run.checkpoint(1, 1, 1).name}
    assert 0 < max(its["bytes"] for its in found) < 0.4 * total
