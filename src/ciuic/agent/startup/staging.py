"""Starts the process that stages data and reports its progress, without waiting for it."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ciuic.agent.child import Child
from ciuic.config import RunConfig
from ciuic.formats.data import staged
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.messages.compose import byte_count
from ciuic.system.installation import module_command

_AGAIN_S = 30.0


class Staging:
    """Keeps one staging process running. `health`: its progress for the heartbeat, empty if nothing is staged."""

    def __init__(
        self, run: RunDir, config: RunConfig, environment: Mapping[str, str], tell: Callable[[str], None]
    ) -> None:
        self._tell = tell
        self.stage: Path | None = None
        self.health: dict[str, Any] = {}
        self._child: Child | None = None
        self._started_at = float("-inf")
        self._said = ""
        try:
            self.stage = staged.directory(config.node.stage, environment)
        except ValueError as error:
            tell(Message("agent.staging_failed", error=error))
            return
        facts = (str(os.getpid()), str(run.path), str(self.stage))
        self._command = module_command("ciuic.agent.startup.staging_child", *facts)

    def poll(self, now: float) -> None:
        """Take in what it says; start it when it is not there."""
        if self.stage is None:
            return
        if self._child is None:
            if now - self._started_at >= _AGAIN_S:
                self._started_at = now
                self._child = Child(self._command)
            return
        for said in self._child.reports():
            self._hear(said)
        if self._child.ended:
            self.end()
            self._tell(Message("agent.staging_restarted"))

    def _hear(self, said: dict[str, Any]) -> None:
        self.health = said
        whole = said["of"] > 0 and said["shards"] == said["of"]
        bytes_ = Message("agent.staged_size", part=byte_count(said["bytes"]), of=byte_count(said["of_bytes"]))
        share = Message("agent.staged_shards", done=said["shards"], total=said["of"], size=bytes_)
        if said["problem"]:
            text = Message("agent.staging_partial", problem=said["problem"], shards=share, path=self.stage)
        elif whole:
            text = Message("agent.staging_done", shards=share, path=self.stage)
        else:
            text = Message("agent.staging_started", path=self.stage)
        if text != self._said:
            self._said = text
            self._tell(text)

    def end(self) -> None:
        """Nobody reads from here any more. What is there stays for the next attempt."""
        if self._child is not None:
            self._child.end()
            self._child = None
