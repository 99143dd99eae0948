"""Which shard of `make test-full` runs a test.

Within its suite, a test belongs to the shard with the longest prefix of its id. Each suite has a shard for its whole
folder, so a new file needs no entry. When a shard nears an hour, move some files to a new one.
"""

from dataclasses import dataclass

# These have a run.py of their own in that folder. The suites `default` and `slow` run in plain pytest.
RUNNERS = {"driver": "driver", "site": "cluster/site", "hosts": "hosts", "kubernetes": "kubernetes"}


@dataclass(frozen=True)
class Shard:
    suite: str
    prefixes: tuple[str, ...] = ("",)  # below tests/
    workers: int = 2  # more for tests that mostly wait; 0 where all use the same guests or pods


def files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/test_{name}" for name in names.split())


SCRIPTS = files("cluster", "script own_loops megatron ray")
FAULTS = files("cluster", "faults interrupt preemption training upgrade")
EPISODE = "chaos/test_episodes.py::test_an_episode"
SHARDS = {
    "default": Shard("default", workers=4),
    "other": Shard("slow"),
    "docs": Shard("slow", ("docs/",)),
    "benchmarks": Shard("slow", ("test_benchmarks", "gpu/")),
    "install": Shard("slow", ("install/", "cluster/test_image")),
    "hook-agent": Shard("slow", ("ciuic_hook/", "agent/", "node/", "slurm/", "cli/launch/")),
    "supervisor": Shard("slow", ("supervisor/", "cli/supervision/"), workers=3),
    "soak": Shard("slow", ("supervisor/service/test_soak", "supervisor/core/detect/test_healthy_hours")),
    "soak-day": Shard("slow", ("supervisor/service/test_soak.py::test_a_day",), workers=0),
    "trainer": Shard("slow", ("trainer/",)),
    "trainer-checkpoints": Shard("slow", ("trainer/checkpointing/",)),
    "trainer-models": Shard("slow", ("trainer/modeling/", "trainer/finetuning/", "trainer/reshape/")),
    "trainer-numerics": Shard("slow", ("trainer/optim/", "trainer/test_integrity")),
    "trainer-healthy": Shard("slow", files("trainer", "integrity.py::test_a_thousand"), workers=3),
    "resume": Shard("slow", ("ciuic_hook/resume/",)),
    "resume-snapshots": Shard("slow", files("ciuic_hook/resume", "snapshot")),
    "resume-saves": Shard("slow", files("ciuic_hook/resume", "sharded failing_saves own_loops programs")),
    "runs": Shard("slow", ("end_to_end/",)),
    "runs-id": Shard("slow", files("end_to_end", "run_id several_nodes")),
    "runs-id-losses": Shard("slow", files("end_to_end", "several_nodes.py::test_ten_random_losses")),
    "runs-numerics": Shard("slow", files("end_to_end", "loss_jump numerics repeating skipping")),
    "runs-programs": Shard(
        "slow", files("end_to_end", "plain_programs program_shapes recognition torchtitan warm")
    ),
    "runs-resume": Shard("slow", files("end_to_end", "checked_resume upgrade")),
    "chaos": Shard("slow", ("chaos/",), workers=3),
    "chaos-trainer": Shard("slow", (f"{EPISODE}[hugging_face",), workers=3),
    "chaos-built-in": Shard("slow", (f"{EPISODE}[built_in",), workers=3),
    "cluster": Shard("slow", ("cluster/",), workers=3),
    "cluster-scripts": Shard("slow", SCRIPTS),
    "driver": Shard("driver"),
    "site": Shard("site"),
    "site-faults": Shard("site", FAULTS),
    "site-scripts": Shard("site", SCRIPTS),
    "hosts": Shard("hosts", workers=0),
    "hosts-id": Shard("hosts", files("hosts", "run_id"), workers=0),
    "hosts-machines": Shard("hosts", files("hosts", "machines service"), workers=0),
    "hosts-memory": Shard("hosts", files("hosts", "memory snapshot_memory"), workers=0),
    "hosts-snapshots": Shard("hosts", files("hosts", "snapshots"), workers=0),  # on guests without OOM kills
    "kubernetes": Shard("kubernetes", workers=0),
}


def shard_of(suite: str, path: str) -> str:
    return max(
        (len(prefix), name)
        for name, shard in SHARDS.items()
        for prefix in shard.prefixes
        if shard.suite == suite and path.startswith(f"tests/{prefix}")
    )[1]


def collects(name: str, path: str) -> bool:
    """Whether the file may hold tests of this shard."""
    shard = SHARDS[name]
    return shard_of(shard.suite, path) == name or any(f"tests/{it}".startswith(path) for it in shard.prefixes)


def suites_of(path: str, *, slow: bool, needs_site: bool = False) -> list[str]:
    """One suite, except that the site repeats tests/cluster on its newer Slurm."""
    folder, local = path.split("/")[1], "slow" if slow else "default"
    if folder == "cluster":
        return ["site"] if needs_site else [local, "site"]
    return [folder if folder in RUNNERS else local]
