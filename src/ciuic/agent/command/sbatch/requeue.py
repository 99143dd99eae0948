"""What Slurm's requeue gives a script: a count of its restarts, and the same paths under its job id."""

import contextlib
import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.sbatch.job_id_paths import ID, Mentions
from ciuic.agent.containment import contained
from ciuic.agent.identity import Identity
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_claim
from ciuic.messages import Message
from ciuic.messages.compose import clip
from ciuic.slurm.sbatch.stored import read_script
from ciuic.system.masking import masker
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, of_kind
from ciuic_hook.shared.saves.ownership import owner_of
from ciuic_hook.shared.saves.records import PROTECTED

_DEPTH, _WIDTH = 5, 20_000
_SEARCH_S, _GLANCE_S = 20.0, 2.0  # with and without a sign that the command uses the job id
_UNMISTAKABLE = re.compile(r"\d{5,}(?<!00)")  # shorter and round numbers also count steps
_WORD = re.compile(rf"(?i)(?:^|[\W_])(?:job|run|exp|slurm)?(?:id)?{ID}(?![a-z])")  # not inside a random name
_COUNTED = re.compile(r"(?i)(?:step|iter\w*|epoch|checkpoint|ckpt|rank|version|seed|shard|tmp)[-_=.]?$")
_SAVED_FILE = re.compile(
    r"(?i)\.(?:pth?|ckpt|bin|safetensors|pkl|np[yz]|h5|tar|state)$|ckpt|checkpoint|state|resume"
)
_LOG = re.compile(r"\.(?:log|out|err)$|tfevents")
_SKIPPED = frozenset({"attempts", PROTECTED, "site-packages", "node_modules", "__pycache__", "wandb"})


def restart_variables(run: RunDir, at: tuple[int, int]) -> dict[str, str]:
    """Counts the earlier starts, in this job and in others. Like Slurm, it sets nothing at the first."""
    earlier = {item.at for item in of_kind(Ledger(run).read(), Kind.RESTART) if item.at < at}
    count = sum(generation > 1 or run.attempt(attempt).go(1).exists() for attempt, generation in earlier)
    return {"SLURM_RESTART_COUNT": str(count)} if count else {}


class JobIdLinks:
    """Links paths with this job's id to an earlier job's, on the first agent. Not `ready` until that is done."""

    def __init__(
        self, run: RunDir, attempt: int, config: RunConfig, me: Identity, tell: Callable[[str], None]
    ) -> None:
        self._run, self._attempt, self._config, self._job_id, self._tell = (
            run,
            attempt,
            config,
            me.job_id,
            tell,
        )
        self._notes: list[str] = []
        self._missing = ""  # a path under which the command will not find what it has saved
        self._thread = threading.Thread(target=self._work, name="job-id-links", daemon=True)
        if attempt > 1 and me.index == 0 and not (me.local or me.joined):
            self._thread.start()

    def ready(self, generation: int) -> bool:
        """Never, if a program that finds its own checkpoints would start over: the supervisor then stops the run."""
        if self._thread.is_alive():
            return False
        while self._notes:
            self._tell(self._notes.pop(0))
        settings = self._config.checkpoint
        if not (self._missing and settings.protect and settings.resume == "self"):
            return True
        ledger, at = Ledger(self._run), (self._attempt, generation)
        with contextlib.suppress(OSError):  # tried again next turn
            if not any(item.at == at for item in of_kind(ledger.read(), Kind.LOST)):
                ledger.add(LedgerEntry(Kind.LOST, *at, path=self._missing, reason="job_id"))
        return False

    @contained("checkpoints under the job id")
    def _work(self) -> None:
        jobs = {
            claim.job_id: self._run.attempt(number).claim.stat().st_mtime
            for number in range(1, self._attempt)
            if self._run.attempt(number).go(1).exists() and (claim := read_claim(self._run, number))
        }
        if not jobs:
            return
        job, entries = self._config.job, Ledger(self._run).read()
        known = [Path(item.path) for item in entries if item.kind in {Kind.SAVED, Kind.WROTE}]
        text = read_script(self._run) if job.script else "\n".join(job.setup)
        words = [word for word in job.command if word != job.script]
        mentions = Mentions(
            Path(job.workdir or self._run.path), {**os.environ, **job.environment_on(os.environ)}
        )
        mentions.read("\n".join([text, *words, self._config.checkpoint.foreign_glob]))
        found = bool(of_kind(entries, Kind.SAVED))
        for old, new in self._renamed(known, jobs, mentions):
            try:
                content = [path.name for path in old.iterdir()] if old.is_dir() else []
                found = found or not content or not all(map(_LOG.search, content))
                self._link(old, new)
            except OSError as error:
                self._missing = str(old)
                self._notes.append(Message("sbatch.job_id_not_linked", path=new, error=error))
        if not (found or self._missing):
            self._missing = clip(masker(os.environ, job.export)(mentions.unresolved), 200)

    def _renamed(
        self, known: list[Path], jobs: Mapping[str, float], mentions: Mentions
    ) -> list[tuple[Path, Path]]:
        """Each path that is named after one of these jobs, with its name in this one; the newest job's first."""
        number, found = re.compile(rf"(?<!\d)(?:{'|'.join(map(re.escape, jobs))})(?!\d)"), []
        on_path = {part for path in known for part in (path, *path.parents)}
        # The folders above a known checkpoint are only listed: they may hold everybody's files.
        roots = [(folder, _DEPTH) for folder in sorted({part.parent for part in on_path})]
        roots += [(folder, 1) for folder in mentions.folders]
        for folder, names in _listings(roots, _SEARCH_S if mentions.used else _GLANCE_S):
            for name in names:
                for match in number.finditer(name):
                    parts = (name[: match.start()], name[match.end() :])
                    path, since = folder / name, jobs[match[0]]
                    form, long = ID.join(parts), bool(_UNMISTAKABLE.fullmatch(match[0]))
                    named = (folder.name, form) in mentions.names
                    with contextlib.suppress(OSError):
                        ours = (
                            named
                            or path in on_path
                            or ((long or _WORD.search(form)) and mentions.covers(folder, form, widely=long))
                        )
                        if (
                            ours
                            and _is_kept(path)
                            and (
                                named or long or (mentions.used and _stands_alone(path, names, parts, since))
                            )
                        ):
                            found.append((since, path, folder / self._job_id.join(parts)))
        return [(old, new) for _, old, new in sorted(set(found), reverse=True)]

    def _link(self, old: Path, new: Path) -> None:
        """Slurm makes the folders of the job's output itself; such a folder gets links to the old one's content."""
        if not os.path.lexists(new):
            new.symlink_to(os.path.relpath(old.resolve(), new.parent.resolve()))
            self._notes.append(Message("sbatch.job_id_linked", path=new, target=old))
        elif old.is_dir() and new.is_dir() and not new.is_symlink():
            for path in old.iterdir():
                if not _LOG.search(path.name):
                    self._link(path, new / path.name)


def _listings(roots: list[tuple[Path, int]], seconds: float) -> Iterator[tuple[Path, list[str]]]:
    """The folders at and below the roots, nearest first, within limits that keep a data set from delaying the start."""
    waiting, seen = deque(roots), set()
    deadline = time.monotonic() + seconds
    while waiting and time.monotonic() < deadline:
        folder, depth = waiting.popleft()
        if (visit := (folder if depth == _DEPTH else os.path.realpath(folder), depth == _DEPTH)) in seen:
            continue
        seen.add(visit)
        with contextlib.suppress(OSError), os.scandir(folder) as listing:
            items = [
                item for item, _ in zip(listing, range(_WIDTH), strict=False) if item.name not in _SKIPPED
            ]
            yield folder, [item.name for item in items]
            below = (item for item in items if depth < _DEPTH and item.name[0] != "." and item.is_dir())
            waiting += ((Path(item), depth + 1) for item in below if owner_of(item) == os.getuid())


def _is_kept(path: Path) -> bool:
    """A link to a log would have the new job overwrite it."""
    saved = path.is_dir() or (_SAVED_FILE.search(path.name) and not _LOG.search(path.name))
    return bool(saved) and owner_of(path) == os.getuid()


def _stands_alone(path: Path, names: list[str], parts: tuple[str, str], since: float) -> bool:
    """Whether the number between `parts` is no counter: the job has written one name of this form, not a series."""
    form = re.compile(r"\d+".join(map(re.escape, parts)))
    written = [
        name for name in names if form.fullmatch(name) and path.with_name(name).lstat().st_mtime >= since
    ]
    return written == [path.name] and not _COUNTED.search(parts[0])
