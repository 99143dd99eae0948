"""The agent's end of the preflight: starts the checks, takes in the result, and does not wait for ever."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ciuic.agent.child import Child
from ciuic.agent.identity import Identity
from ciuic.config import RunConfig
from ciuic.messages import Message, join
from ciuic.system.installation import module_command

LIMIT_S = 90.0


class Preflight:
    """Runs the preflight checks once, for at most `LIMIT_S`. `over` once there is a result.

    `unfit`: why this node must not train, or "". `environment` is the workers'.
    `misconfigured`: the reason is a torch build that the node's driver cannot run.
    """

    def __init__(
        self,
        attempt: Path,
        config: RunConfig,
        me: Identity,
        environment: Mapping[str, str],
        tell: Callable[[str], None],
    ) -> None:
        self.over = not config.node.preflight
        self.unfit = ""
        self.misconfigured = False
        self.health: dict[str, Any] = {}
        self._tell = tell
        self._begun_at = 0.0
        self._child: Child | None = None
        self._reports: list[Any] = []
        # Local "nodes" share this machine's GPUs with each other: what runs there is no stranger's.
        gpus = 0 if me.local else config.job.gpus_per_node
        allowed = environment.get("CUDA_VISIBLE_DEVICES", "-") if gpus else "-"
        # A user's command may run another environment's torch.
        cuda = bool(config.job.gpus_per_node) and not config.job.command
        self._environment = environment if cuda else None
        facts = (str(attempt), me.node, str(gpus), allowed, *(["cuda"] if cuda else []))
        self._command = module_command("ciuic.agent.startup.preflight_child", *facts)

    def poll(self, now: float) -> None:
        """Start the checks, or see whether they are done."""
        if self.over:
            return
        if self._child is None:
            self._begun_at = now
            self._child = Child(self._command, self._environment)
            return
        self._reports += self._child.reports()
        if self._child.ended:
            self._ended()
        elif now - self._begun_at > LIMIT_S:
            late = Message("agent.preflight_timeout", seconds=LIMIT_S)
            self._result(problems=[late])

    def _ended(self) -> None:
        if not self._reports:  # our own fault must keep no node out
            self._tell(Message("agent.preflight_no_result"))
            self._result(problems=[])
            return
        said = self._reports[-1]
        self.health = {"notes": said["notes"], "problems": said["problems"], **said["facts"]}
        self.misconfigured = said.get("misconfigured", False)
        for note in said["notes"]:
            self._tell(Message("agent.preflight", note=note))
        self._result(problems=said["problems"])

    def _result(self, *, problems: list[str]) -> None:
        self.over = True
        self.unfit = join(problems)
        self.end()

    def end(self) -> None:
        """Leave the checks to themselves."""
        if self._child is not None:
            self._child.end()
            self._child = None
