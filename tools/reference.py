"""Generates the reference pages for settings, commands and failure signatures.

`python -P tools/reference.py` writes docs/reference.md and docs/{en,zh}/failures.md; a test compares them with this.
"""

import ast
import inspect
import json
import re
import types
import typing
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

import typer
from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from ciuic.cli.main import application
from ciuic.config import RunConfig
from ciuic.config.ineffective import scopes
from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import ALL, Scope
from ciuic.states import Cause
from ciuic.supervisor.core.detect.causes import _OF_THE_NODE
from ciuic.supervisor.diagnose.catalogue import Retry, load

HERE = Path(__file__).resolve().parents[1]
_MADE = "<!-- Written by `make reference`; change the code instead. -->"
# The settings that recipes, guides and error messages commonly ask for. Every other setting is advanced.
EVERYDAY = {
    "run": ("name", "steps", "tokens", "epochs"),
    "metadata": ("labels",),
    "job": (
        *("executor", "nodes", "spare_nodes", "gpus_per_node", "ranks_per_node", "cpus_per_node"),
        *("time_limit_min", "signal_before_limit_s", "partition", "account", "qos", "sbatch", "image"),
        *("command", "launch", "workdir", "setup", "export", "environment"),
    ),
    "node": ("interface", "stage"),
    "model": ("preset", "hf_config", "init_from"),
    "data": ("path", "evaluate_interval_steps"),
    "optimizer": ("name", "lr", "weight_decay"),
    "schedule": ("kind", "warmup"),
    "batch": ("global_batch_size", "micro_batch_size", "sequence_length"),
    "precision": ("dtype",),
    "memory": ("recompute", "loss_chunk_tokens"),
    "numerics": ("on_nan", "cross_check"),
    "deepspeed": ("zero_stage", "config"),
    "checkpoint": ("interval_steps", "memory", "keep_last", "foreign_glob", "resume", "resume_args"),
    "mirror": ("endpoint",),
    "backup": ("directory",),
    "monitor": ("hang_floor_s", "hang_grace_s"),
    "trackers": ("wandb_project", "swanlab_project"),
    "supervisor": ("max_failures",),
    "alerts.wecom": ("key_env", "mention"),
    "alerts.feishu": ("key_env",),
    "alerts.dingtalk": ("key_env",),
    "alerts.webhook": ("key_env",),
    "alerts.apprise": ("key_env",),
}
_RETRY = {
    "en": {Retry.YES: "yes", Retry.ONCE: "once", Retry.NO: "no"},
    "zh": {Retry.YES: "是", Retry.ONCE: "一次", Retry.NO: "否"},
}
_BUDGETED = {"en": "within budget", "zh": "限额内"}
_HEADS = {
    "en": (
        "# Failure catalogue",
        "The failures that `ciuic diagnose`, `explain` and alerts recognise, by cause. “Retry” says whether restarting without changes can help; the supervisor applies its [restart policy](reference/restarts.md#restart-policy). “Within budget”: by hand, one retry is enough, but a node may be the cause, so the supervisor keeps restarting within its [budgets](reference/restarts.md#restart-budgets) and replaces a node that fails repeatedly.",
        "| Signatures | Retry | What to do |",
    ),
    "zh": (
        "# 故障目录",
        "`ciuic diagnose`、`explain` 和告警能识别的故障，按原因分类。“重试”表示不做修改直接重启是否可能有效；看护进程按[重启策略](reference/restarts.md#重启策略)处理。“限额内”表示手动重试一次即可，但原因可能在节点，因此看护进程会在[次数上限](reference/restarts.md#重启次数与间隔)内继续重启，并替换反复失败的节点。",
        "| 特征 | 重试 | 处理建议 |",
    ),
}


def documents() -> dict[str, str]:
    """Path below docs/ → text."""
    return {
        "reference.md": "\n".join([*_settings(), *_commands()]) + "\n",
        **{f"{language}/failures.md": "\n".join(_failures(language)) + "\n" for language in ("en", "zh")},
    }


def _settings() -> Iterator[str]:
    yield from ("# Reference", "", _MADE, "", "## Settings of a run (TOML)", "")
    yield "Each table is a section of the recipe. Unknown keys are refused; `ciuic check` prints every problem at once."
    yield ""
    yield "“Applies to” names the kinds of program on which a setting has an effect: the built-in trainer, a command (`job.command`, `ciuic run`) or an sbatch script."
    yield ""
    yield "Most runs need only the settings in this part. The [advanced settings](#advanced-settings) and the [commands](#commands) follow."
    yield from _sections(advanced=False)
    yield from ("", "## Advanced settings", "", "These go in the same sections as the settings above.")
    yield from _sections(advanced=True)


def _sections(*, advanced: bool) -> Iterator[str]:
    for name, field in RunConfig.model_fields.items():
        yield from _section(name, field.annotation, dict(scopes(name)), advanced=advanced)


def _section(name: str, kind: object, applies: dict[str, Scope], *, advanced: bool) -> Iterator[str]:
    assert isinstance(kind, type)
    assert issubclass(kind, BaseModel)
    rows, below = [], []
    for key, field in kind.model_fields.items():
        model = _model(field.annotation)
        if model is not None:
            named = typing.get_origin(field.annotation) is dict
            path = f"{name}.{key}" + ".NAME" * named
            below += _section(path, model, dict.fromkeys(model.model_fields, applies[key]), advanced=advanced)
        elif advanced == (key not in EVERYDAY.get(name, ())):
            rows.append(
                f"| `{key}` | {_default(field)} | {_scope(applies[key])} | {_cell(_description(kind, key))} |"
            )
    if not rows and not below:
        return
    yield from ("", f"### [{name}]", "")
    about = inspect.cleandoc(kind.__doc__ or "").splitlines()
    if about and kind.__doc__ != BaseModel.__doc__:
        yield from (about[0], "")
    if rows:
        yield from ("| key | default | applies to | meaning |", "|---|---|---|---|", *rows)
    yield from below


def _scope(scope: Scope) -> str:
    programs = "all" if scope == ALL else ", ".join(scope.programs)
    return f"{', '.join(f'`{value}`' for value in scope.values)}: {programs}" if scope.values else programs


def _description(kind: type[BaseModel], key: str) -> str:
    """A field that only overrides a default inherits its description."""
    found = (_docstrings(base).get(key) for base in kind.__mro__ if issubclass(base, Section))
    return next(filter(None, found), "")


@cache
def _docstrings(kind: type) -> dict[str, str]:
    """Of the fields. pydantic's `use_attribute_docstrings` would parse the source in every process of ciuic."""
    [definition] = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for statements in pairwise(definition.body):
        match statements:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                found[name] = inspect.cleandoc(text)
    return found


def _model(annotation: object) -> type[BaseModel] | None:
    """The table behind a field: itself, or the values of a table of tables or the items of a list of them."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    found = [_model(part) for part in typing.get_args(annotation)]
    return next((model for model in found if model is not None), None)


def _default(field: FieldInfo) -> str:
    value = field.get_default(call_default_factory=True)
    if value is PydanticUndefined:
        return "(required)"
    text = f"`{json.dumps(value, ensure_ascii=False, default=str)}`".replace("|", "\\|")
    choices = _choices(field.annotation)
    listed = choices and choices != (value,)
    return f"{text} of {', '.join(f'`{choice}`' for choice in choices)}" if listed else text


def _choices(annotation: object) -> tuple[str, ...]:
    if typing.get_origin(annotation) is typing.Literal:
        return tuple(str(choice) for choice in typing.get_args(annotation) if choice != "")
    if typing.get_origin(annotation) in {typing.Union, types.UnionType, typing.Annotated}:
        return next((found for part in typing.get_args(annotation) if (found := _choices(part))), ())
    return ()


def _commands() -> Iterator[str]:
    yield from ("", "## Commands", "", "`ciuic COMMAND --help` says the same.")
    yield from _command("ciuic", typer.main.get_command(application()))


def _command(name: str, command: object) -> Iterator[str]:
    children = getattr(command, "commands", None)
    if children:
        for key, child in children.items():
            yield from _command(f"{name} {key}", child)
        return
    yield from ("", f"### {name}", "", _cell(getattr(command, "help", "") or ""), "")
    for parameter in getattr(command, "params", ()):
        if getattr(parameter, "hidden", False):
            continue
        record = getattr(parameter, "help", "") or ""
        label = (
            ", ".join([*parameter.opts, *parameter.secondary_opts])
            if parameter.param_type_name == "option"
            else (parameter.metavar or parameter.name.upper())
        )
        yield f"- `{label}`: {_cell(record)}" if record else f"- `{label}`"


def _failures(language: str) -> Iterator[str]:
    head, about, table = _HEADS[language]
    yield from (head, "", _MADE, "", about)
    entries = load().entries
    for cause in Cause:
        advised: dict[tuple[Retry, str], list[str]] = {}
        for item in entries:
            if item.cause is cause and (advice := getattr(item, language)):
                advised.setdefault((item.retry, advice), []).append(f"`{item.name}`")
        if not advised:
            continue
        yield from ("", f"## {cause}", "", table, "|---|---|---|")
        for (retry, advice), names in advised.items():
            budgeted = retry is Retry.ONCE and cause in _OF_THE_NODE
            word = _BUDGETED[language] if budgeted else _RETRY[language][retry]
            yield f"| {', '.join(names)} | {word} | {_cell(advice)} |"


def _cell(text: str) -> str:
    return re.sub(r"\s+", " ", text).strip().replace("|", "\\|")


if __name__ == "__main__":
    for place, text in documents().items():
        path = HERE / "docs" / place
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
