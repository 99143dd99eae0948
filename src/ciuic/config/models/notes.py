"""Warnings of `check` and `submit` about the model: above all, keys of config.json that the recipe decides."""

import json
from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.config.models.compatibility import unverified
from ciuic.config.models.folder import read_object
from ciuic.messages import Message
from ciuic.system.errors import located, warning


def model_warnings(config: RunConfig) -> Iterator[str]:
    """A sentence for each thing about the model that the user probably does not expect."""
    model = config.model
    if config.job.command:
        return
    if model.family == "deepseek_v2" and model.dense_layers < model.layers and not model.balance_loss_weight:
        yield warning(Message("models.experts_unbalanced"))
    if model.config_file is None:
        return
    settings = read_object(model.config_file)
    for key, setting in _left_to_the_recipe(config):
        if settings.get(key):
            text = Message(
                "models.key_not_applied", key=key, value=json.dumps(settings[key]), setting=setting
            )
            yield warning(located("config.json", text))
    for place in unverified(model, config.data):
        yield warning(Message("models.tokenizer_unverified", place=place))


def _left_to_the_recipe(config: RunConfig) -> Iterator[tuple[str, str]]:
    """(key of config.json, setting) for features that the recipe leaves off."""
    model = config.model
    if not model.dense and not model.balance_loss_weight:
        yield "aux_loss_alpha", "model.balance_loss_weight"
        yield "router_aux_loss_coef", "model.balance_loss_weight"
    if not model.mtp_loss_weight:
        yield "num_nextn_predict_layers", "model.mtp_loss_weight"
