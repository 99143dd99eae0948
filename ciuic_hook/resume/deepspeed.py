"""A released name. `ciuic_hook.adapters.deepspeed` records the engine's checkpoints."""

from ciuic_hook.resume.job import _installer

install = _installer("deepspeed")
