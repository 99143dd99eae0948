"""The program's side of a warm restart: it gets a rank proxy, parks, and finds itself in a new generation."""

from __future__ import annotations

import os
import posix
import sys
import time

from ciuic_hook.shared import process_role, warm_protocol
from ciuic_hook.shared.imports import after_import
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.warm_protocol import coded_reason
from ciuic_hook.warm.effects import Effects
from ciuic_hook.warm.origins import descriptors, target

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_NCCL_FAILURE_KEY = "exception_dump"  # NCCL looks for it past every prefix, and aborts if it is there
# A library's global random generator: its state, and how it is seeded from the system.
_GENERATORS: dict[str, tuple[Callable[[Any], object], Callable[[Any], object]]] = {
    "random": (lambda module: module.getstate(), lambda module: module.seed()),
    "numpy.random": (lambda module: list(module.get_state()[1]), lambda module: module.seed()),
    "torch": (lambda module: module.initial_seed(), lambda module: module.default_generator.seed()),
}


class Process:
    """Forks the program from its rank proxy and parks its template, each at most once.

    `moved(restarted)` is called when the program goes on under another pid, `parked` once `facts` are final.
    """

    def __init__(self, moved: Callable[[bool], None], parked: Callable[[], object]) -> None:
        self.effects = Effects(self._get_keeper, self._park)
        self._moved, self._parked = moved, parked
        self._since = time.time()
        self._keeper, self._pid = 0, os.getpid()
        self._has_template = False
        self._channel = (-1, -1)
        self._known = set(descriptors().values())
        self._unseeded: dict[str, object] = {}

    def start(self) -> None:
        for name in _GENERATORS:
            after_import(name, self._remember_generator)
        self.effects.start()

    @property
    def facts(self) -> dict[str, Any]:
        """For the rank's record."""
        if os.getpid() != self._pid:
            return {}
        return {"keeper": self._keeper if self._has_template else 0, "cold": self.effects.cold}

    def _remember_generator(self, module: Any) -> None:
        if hasattr(module, "seed"):  # not a project's own module of that name
            self._unseeded[module.__name__] = _GENERATORS[module.__name__][0](module)

    def _get_keeper(self) -> bool:
        """Returns in the process that runs the program; False if that is still the same one."""
        from ciuic_hook.warm import forking
        from ciuic_hook.warm.rank_proxy import RankProxy

        if not (agent := process_role.agent()) or _helps_a_rank():
            return False
        self.effects.cold = forking.obstacle(self._known, self.effects.origins)
        if where := self.effects.pids.kept():
            self.effects.cold = coded_reason("warm.before_torch", what="os.getpid", where=where)
        if self.effects.cold:
            self._parked()
            return False
        (requests, request), (replies, reply), keeper = os.pipe(), os.pipe(), os.getpid()
        with forking.signals_blocked():
            if rank := forking.fork():
                try:
                    self.effects.stop()
                    forking.adopt_orphans()
                    os.close(requests)
                    os.close(reply)
                    RankProxy(rank, request, replies, agent).run()
                finally:
                    forking.exit_now(1)
            forking.die_with(keeper)
        os.close(request)
        os.close(replies)
        self._keeper, self._pid, self._channel = keeper, os.getpid(), (requests, reply)
        self._known |= set(map(target, self._channel))
        os.getppid = self._parent
        self._moved(False)
        return True

    def _parent(self) -> int:
        """For the program, the launcher is still its parent."""
        parent = posix.getppid()
        return process_role.status(parent)[1] if parent == self._keeper else parent

    def _park(self) -> None:
        from ciuic_hook.warm import forking, template

        restarted = False
        try:
            self.effects.cold = forking.obstacle(self._known, self.effects.origins)
            if not self.effects.cold:
                restarted = template.park(self._keeper, *self._channel, self.effects, self._since)
                self._has_template = True
        finally:
            for descriptor in self._channel:
                os.close(descriptor)
        if not restarted:
            self._parked()
            return
        self._pid = os.getpid()
        process_role.directory()  # brings the environment up to date
        attempt("reseeding", self._reseed)
        after_import("torch.distributed.rendezvous", _separate_keys)
        self._moved(True)

    def _reseed(self) -> None:
        """What the program has not seeded differs from one start to the next."""
        for name, before in self._unseeded.items():
            state, seed = _GENERATORS[name]
            if state(sys.modules[name]) == before:
                seed(sys.modules[name])


def is_wanted() -> bool:
    """Whether this process may become a rank that the agent can restart."""
    wanted = os.environ.get(warm_protocol.VARIABLE)
    if wanted == warm_protocol.DIRECT:  # a wrapper must learn of its program's failure
        return process_role.below_launcher() or process_role.status(os.getppid())[1] in process_role.agents()
    return wanted == warm_protocol.ANY


def _helps_a_rank() -> bool:
    from ciuic_hook.shared.record import read_record, record_path

    pid = os.environ.get(process_role.OWNER_VARIABLE, "")
    owner = pid.isdecimal() and read_record(
        record_path(process_role.directory(), process_role.node(), int(pid))
    )
    return bool(owner and owner.confirmed and owner.exit_code is None)


def _separate_keys(rendezvous: Any) -> None:
    """Torchrun's store outlives the ranks, and still holds the addresses of the dead ones."""
    create, prefix = rendezvous._create_c10d_store, f"ciuic-{os.environ['CIUIC_GENERATION']}"  # noqa: SLF001

    def create_store(*args: Any, **kwargs: Any) -> Any:
        store = create(*args, **kwargs)
        attempt("clearing NCCL's failure mark", store.delete_key, _NCCL_FAILURE_KEY)
        return sys.modules["torch.distributed"].PrefixStore(prefix, store)

    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        rendezvous._create_c10d_store = create_store  # noqa: SLF001
