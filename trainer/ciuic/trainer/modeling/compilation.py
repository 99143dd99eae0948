"""Compiles the decoder layers so that equal layers share one graph, and reports what was compiled.

A layer's `forward` is compiled, not its call: hooks on the layer itself stay outside the graph. ZeRO 3 treats a compiled
layer as a leaf, which it gathers at once, so it has no hooks inside.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from deepspeed.utils import set_z3_leaf_module
from torch._dynamo import callback_handler
from torch._dynamo.exc import FailOnRecompileLimitHit, Unsupported
from torch.utils.checkpoint import checkpoint

from ciuic.states import Phase
from ciuic_hook.shared.progress import ProgressRecord

log = logging.getLogger(__name__)

# Each kind of layer needs a graph for training and one for evaluation, at each micro-batch size.
MAX_GRAPHS = 128
_SKIPPED = "found no compiled frames"  # torch's words when its compiler is switched off


class CompiledLayers:
    """Runs decoder layers through one compiled function."""

    def __init__(self, layers: torch.nn.ModuleList) -> None:
        """Replace each layer's `forward`. Must precede `deepspeed.initialize`; nothing is compiled before a pass."""
        self._compile = partial(torch.compile, _call, dynamic=False, recompile_limit=MAX_GRAPHS)
        # Without fullgraph, torch would silently run what it cannot compile.
        self._function: Callable[..., Any] = self._compile(fullgraph=True)
        self._whole = True
        self._layers = len(layers)
        self._graphs, self._reported = 0, -1
        for layer in layers:
            set_z3_leaf_module(layer, True)
            layer.forward = partial(self._forward, layer)
            layer.compiled_by = self

    def _forward(self, layer: Any, *arguments: Any, **named: Any) -> Any:
        try:
            return self._run(layer, arguments, named)
        except (RuntimeError, FailOnRecompileLimitHit) as error:
            if not self._whole or not (reason := _why_not_compiled(error)):
                raise
        log.warning("compile_layers: layers or parts of them run uncompiled from here on: %s", reason)
        self._whole, self._function = False, self._compile(fullgraph=False)
        return self._run(layer, arguments, named)

    def _run(self, layer: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Recomputation moves from transformers' wrapper to outside the graph: within it, hooks cannot be compiled."""
        run = partial(self._function, type(layer).forward.__wrapped__, layer, **named)
        if layer.gradient_checkpointing and layer.training and torch.is_grad_enabled():
            return checkpoint(run, *arguments, use_reentrant=False)
        return run(*arguments)

    @contextmanager
    def marking(self, page: ProgressRecord) -> Iterator[None]:
        """Enter the compile phase whenever torch compiles a forward or backward graph.

        It lasts until the pass ends: new kernels are tuned at their first run, and other ranks may compile for longer.
        """

        def started(event: Any) -> None:
            page.enter(Phase.COMPILE)
            self._graphs += event.callback_trigger.name == "DYNAMO"

        callback_handler.register_start_callback(started)
        try:
            yield
        finally:
            callback_handler.remove_start_callback(started)

    def report(self) -> None:
        """After a step: log what has been compiled, if that is news."""
        if not self._whole or self._graphs == self._reported:
            return
        self._reported = self._graphs
        if self._graphs:
            log.info("compile_layers: all %d layers run compiled; graphs: %d", self._layers, self._graphs)
        else:
            log.warning("compile_layers: the layers run uncompiled: torch's compiler is switched off")


def _call(forward: Callable[..., Any], layer: torch.nn.Module, *arguments: Any, **named: Any) -> Any:
    return forward(layer, *arguments, **named)


def _why_not_compiled(error: Exception) -> str:
    """Empty for an error of the layer itself."""
    if isinstance(error, FailOnRecompileLimitHit):
        return f"more than {MAX_GRAPHS} graphs are needed"
    if isinstance(error, Unsupported) or _SKIPPED in str(error):
        return " ".join(str(error).split())[:300]
    return ""


def compiler_of(model: torch.nn.Module) -> CompiledLayers | None:
    """What runs this model's layers, if they are compiled."""
    return next((module.compiled_by for module in model.modules() if hasattr(module, "compiled_by")), None)
