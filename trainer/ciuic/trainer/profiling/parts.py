"""Named profiler ranges inside the model: attention, experts, dense layers, embedding, head."""

from functools import partial
from typing import Any

from torch.profiler import record_function

from ciuic.trainer.profiling.summary import PART

_NAMES = {"self_attn": "attention", "mlp": "dense", "embed_tokens": "embedding", "lm_head": "head"}


class Parts:
    """Marks the parts of a model as profiler ranges, until `close`. Only forward passes are marked.

    The trace links backward passes to them. Compiled layers get no hooks inside, which would recompile them.
    """

    def __init__(self, network: Any) -> None:
        self._open: dict[str, record_function] = {}
        self._hooks = [
            hook
            for place, module, name in _parts(network)
            for hook in (
                module.register_forward_pre_hook(partial(self._enter, place, PART + name)),
                module.register_forward_hook(partial(self._leave, place), always_call=True),
            )
        ]

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _enter(self, place: str, name: str, *_: Any) -> None:
        self._open[place] = record_function(name)
        self._open[place].__enter__()

    def _leave(self, place: str, *_: Any) -> None:
        if (found := self._open.pop(place, None)) is not None:
            found.__exit__(None, None, None)


def _parts(network: Any) -> list[tuple[str, Any, str]]:
    """(place, module, name) of what has a name and lies in nothing that is compiled."""
    compiled = tuple(
        f"{place}."
        for place, module in network.named_modules()
        if getattr(module, "_compiled_call_impl", None) is not None or hasattr(module, "compiled_by")
    )
    found = []
    for place, module in network.named_modules():
        name = _NAMES.get(place.rpartition(".")[2])
        if name is not None and not place.startswith(compiled):
            found.append((place, module, "experts" if hasattr(module, "experts") else name))
    return found
