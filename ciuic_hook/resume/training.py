"""The released name of `_training.Training`."""

from ciuic_hook.resume._training import Training as Training  # noqa: PLC0414
