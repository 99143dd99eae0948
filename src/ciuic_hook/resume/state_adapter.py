"""What snapshots and the check of a resume need from a framework's adapter."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from ciuic_hook.shared.snapshots.arena import Device, Tensor
from ciuic_hook.shared.snapshots.capture import Files
from ciuic_hook.shared.verification.tensors import local_bytes
from ciuic_hook.verification.optimizers import Optimizers


class StateAdapter:
    """What an adapter knows of its framework's state."""

    device: Device
    uses_dcp = False  # whether `collect` returns a `DcpState`
    save_error = ""  # what the program's save will raise, as far as `collect` has found

    def path(self, step: int) -> str:
        """Where a checkpoint of this step belongs."""
        raise NotImplementedError

    def flush_path(self, step: int) -> str:
        return self.path(step)

    def next_save(self, step: int) -> int | None:  # noqa: ARG002
        """After this step; 0 if its step is unknown. None unless the framework's own code is known to make one."""
        return None

    def saves_optimizer(self) -> bool:
        """Whether that save pickles all that `collect` returns."""
        return True

    def saves_suffice(self) -> bool:
        """Whether a resume from that save is known to be as exact as one from a snapshot."""
        return self.saves_optimizer()

    def obstacle(self) -> str:
        """Why there can be no snapshot, if so."""
        raise NotImplementedError

    def collect(self, folder: str) -> Files:
        """The files of the framework's checkpoint. Every rank calls it at the same step."""
        raise NotImplementedError

    def models(self) -> dict[str, Any]:
        """The modules that it trains, by name."""
        raise NotImplementedError

    def roots(self) -> dict[str, Any]:
        """The models, and then the other objects from which the training's state can be reached."""
        raise NotImplementedError

    def variables(self) -> Iterable[tuple[str, str, Any]]:
        """Beside those that the code of `roots` uses: their scope's name, their own, and the dict that has them."""
        return ()

    def ignored(self) -> list[Any]:
        """Objects of the program's whose state the framework restores in another way."""
        return []

    def unchecked(self) -> list[str]:
        """The names of state that may matter, but is not recorded."""
        return []

    def optimizers(self) -> Optimizers:
        raise NotImplementedError

    def unsaved(self) -> dict[str, Tensor]:
        """The trained parameters that the framework's checkpoint lacks."""
        return {}

    def saves_frozen(self) -> bool:
        """Whether that checkpoint has all parameters of the models."""
        return True

    def saved_state(self) -> Any:
        """Besides the parameters: collections with the tensors that the framework's checkpoint has."""
        return ()

    def adds_state(self) -> bool:
        """After the load of a snapshot: whether the program's own checkpoint has files that it lacks."""
        return False

    def position_in_data(self) -> object:
        """What decides the next batch; None if only that batch can tell, as with a stream; POSITION if it is lost."""
        raise NotImplementedError

    def is_complete(self) -> bool:
        """Whether no step is left."""
        return False

    def is_mixed_precision(self) -> bool:
        return False

    def private(self) -> dict[str, Any]:
        """What this rank needs for an exact resume, and the framework's checkpoint lacks."""
        return {}

    def parameters(self) -> list[Tensor]:
        """Those that its checkpoint has."""
        frozen = self.saves_frozen()
        return [
            it for model in self.models().values() for it in model.parameters() if frozen or it.requires_grad
        ]

    def host_bytes(self) -> int:
        """An estimate of the host memory that this rank's own save or load needs: a copy of its whole state."""
        return local_bytes([*self.parameters(), *self.optimizers().state()])

    def early(self, files: Files) -> tuple[Collection[str], Iterable[Tensor]]:
        """The files and tensors that may change before the next optimizer step, apart from weights and its state."""
        return [path for path in files if "optim" not in path], ()
