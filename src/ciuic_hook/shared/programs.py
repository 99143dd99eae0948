"""What is known of training programs: their log lines, checkpoints, resume options, signals and exit codes."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

NUMBER = r"[-+]?(?:(?:\d{1,20}(?:\.\d{0,30})?|\.\d{1,30})(?:[eE][-+]?\d{1,3})?|(?i:nan|inf))"


class LogFormat(NamedTuple):
    """Regular expressions. `step` has the group `step`, and `total` if its line shows the last step.

    `total`: another line, with the group `total`. `end`: the line after a training.
    """

    step: str
    loss: str
    total: str = ""
    end: str = ""


# Also ms-swift's. Plain Trainer prints no step, so it is the loss that marks such a line.
TRAINER_LOG = LogFormat(
    step=r"""['"](?:global_step/max_steps|global_step|step|iteration)['"]: """
    r"""['"]?(?P<step>\d{1,12})(?:/(?P<total>\d{1,12}))?['",}]""",
    loss=rf"""[{{ ]['"]loss['"]: ['"]?({NUMBER})['"]?[,}}]""",
    end=r"""[{ ]['"]train_runtime['"]: """,
)
LOG_FORMATS = {
    "Megatron": LogFormat(
        step=r"\biteration {1,12}(?P<step>\d{1,12})/ {0,12}(?P<total>\d{1,12}) \|",
        loss=rf"\| (?:lm[ _-])?loss: ({NUMBER})",
    ),
    "torchtitan": LogFormat(
        step=r"(?<![a-z] )\bstep: {1,2}(?P<step>\d{1,12})  loss: ",  # not `validate step:`
        loss=rf"  loss: {{1,8}}(?!-1\.0{{4,5}}\b)({NUMBER})",  # pipeline stages without the loss print -1
        total=r"\btotal steps (?P<total>\d{1,12}) \(warmup",
    ),
    "verl": LogFormat(
        step=r"(?<![a-z] )(?<![\w/])step:(?P<step>\d{1,12}) - [\w/@.-]{1,200}:",
        loss=rf" - (?:train/loss|actor/(?:pg_)?loss):(?:np\.float\d\d\()?({NUMBER})",
        total=r"\bTotal training steps: (?P<total>\d{1,12})",
    ),
}

MARKER = "latest_checkpointed_iteration.txt"
FOLDER = "{folder}"  # stands for the folder in which the program saves


class Layout(NamedTuple):
    """`glob`: its checkpoints. `marker`: the file or link beside them that names the newest complete one."""

    glob: str
    marker: str = MARKER
    always_marked: bool = True


class Rule(NamedTuple):
    """To resume, `setting` must be one of `allowed` (None: not set). Appending `arguments`, if any, does as well."""

    setting: str
    allowed: tuple[object, ...]
    arguments: tuple[str, ...] = ()


class Program(NamedTuple):
    """It has one of the settings `signs`, and saves in the one that `folder` names.

    `module`: where the hook reads its settings; without one, or with `on_command_line`, the agent reads its arguments.
    `signal`: the option that makes it save and exit with 0, the option that names the signal, and its default.
    `unsaved`: an option that makes it exit on SIGTERM and SIGINT without saving.
    `budget`: the option with the minutes after which it saves and exits with 0, and the line that it then prints.
    """

    name: str
    signs: tuple[str, ...]
    folder: str
    rules: tuple[Rule, ...]
    layout: Layout | None = None
    module: str = ""
    on_command_line: bool = False
    signal: tuple[str, str, str] | None = None
    unsaved: str = ""
    budget: tuple[str, str] | None = None
    exits: tuple[tuple[int, str], ...] = ()


# The function through which a module's settings pass, and the name of that argument, which is the second.
SETTINGS_AT = {
    "hydra.core.utils": ("run_job", "config"),
    "swift.megatron.trainers.base": ("BaseMegatronTrainer.__init__", "args"),
    "torchtitan.trainer": ("Trainer.__init__", "config"),
}
_OFF = (None, False)
PROGRAMS = (
    Program(
        name="Megatron",
        signs=("--train-iters", "--train-samples", "--exit-signal-handler"),
        folder="--save",
        rules=(
            Rule("--finetune", _OFF),
            Rule("--ckpt-step", _OFF),
            Rule("--load", (FOLDER,), ("--load", FOLDER)),
        ),
        layout=Layout("iter_*[0-9]"),
        on_command_line=True,
        signal=("--exit-signal-handler", "--exit-signal", "SIGTERM"),
        unsaved="--exit-signal-handler-for-training",
        budget=("--exit-duration-in-mins", rf"\[exiting program after {NUMBER} minutes\]"),
        exits=((16, "Megatron asks to rerun a suspect iteration from its checkpoint on another GPU"),),
    ),
    Program(
        name="verl",
        signs=("trainer.default_local_dir",),
        folder="trainer.default_local_dir",
        rules=(
            Rule("trainer.resume_mode", (None, "auto"), ("trainer.resume_mode=auto",)),
            Rule("trainer.resume_from_path", _OFF, ("trainer.resume_from_path=null",)),
        ),
        layout=Layout("global_step_*[0-9]"),
        module="hydra.core.utils",
        on_command_line=True,
    ),
    Program(
        name="ms-swift",
        signs=("tuner_type",),
        folder="output_dir",
        rules=(
            Rule("no_save_optim", _OFF),
            # It never resumes by itself: each kind of tuning fails the rule for the other kind.
            Rule("tuner_type", ("full",), ("--mcore_adapter", "{checkpoint}", "--finetune", "false")),
            Rule("tuner_type", ("lora",), ("--mcore_model", "{checkpoint}", "--finetune", "false")),
        ),
        layout=Layout("checkpoint-*[0-9]", "last-checkpoint", always_marked=False),
        module="swift.megatron.trainers.base",
    ),
    Program(
        name="torchtitan",
        signs=("dump_folder",),
        folder="dump_folder",
        rules=(
            Rule("checkpointer.load_only", (False,)),
            Rule("checkpointer.load_step", (None, -1), ("--resume-step=-1",)),
        ),
        module="torchtitan.trainer",
    ),
)
# Libraries whose checkpoints the hook sees, while the program itself drives its training and resumes it.
OBSERVED = frozenset({"deepspeed", "accelerate", "dcp", "fabric"})
# Variables of a process that the program restarts by itself.
MANAGED_BY = ("RAY_RAYLET_PID",)
# What the argument parser of any other program may offer, the most telling first.
RESUME_OPTIONS = (
    *("resume_from_checkpoint", "resume_checkpoint", "resume_ckpt", "resume_from", "resume_path"),
    *("resume", "auto_resume"),
)


class Found(NamedTuple):
    """A program of this run. It `resumes` by itself, or with `arguments`, unless the setting `obstacle` is in the way.

    `name` is a script's for one that is not in the table. `exact`: its settings were read, not only its arguments.
    """

    name: str
    folder: str = ""
    resumes: bool = False
    arguments: tuple[str, ...] = ()
    obstacle: str = ""
    exact: bool = True

    @property
    def layout(self) -> Layout | None:
        known = (item.layout for item in PROGRAMS if item.name == self.name)
        return next(known, None) if os.path.isabs(self.folder) else None


def describe(program: Program, setting: Callable[[str], object], directory: str) -> Found:
    """`directory`: the working directory of its process."""

    def place(value: object) -> str:
        text = value if isinstance(value, str) else ""
        return os.path.realpath(os.path.join(directory, text)) if text and "://" not in text else text

    def holds(rule: Rule) -> bool:
        value = setting(rule.setting)
        return place(value) == folder if FOLDER in rule.allowed else value in rule.allowed

    folder = place(setting(program.folder))
    unmet = [rule for rule in program.rules if not holds(rule)]
    obstacle = next((rule.setting for rule in unmet if not rule.arguments), "" if folder else program.folder)
    arguments = tuple(word.replace(FOLDER, folder) for rule in unmet for word in rule.arguments)
    return Found(program.name, folder, not (unmet or obstacle), () if obstacle else arguments, obstacle)


def settings_in(arguments: Sequence[str]) -> dict[str, object]:
    """`--name value`, `--name=value`, `--flag`, and Hydra's `name=value`. Of several, the last counts."""
    found: dict[str, object] = {}
    for word, following in zip(arguments, [*arguments[1:], "--"]):
        name, equals, value = word.lstrip("+").partition("=")
        if equals:
            found[name] = None if value == "null" else value.strip("'\"")
        elif name.startswith("--"):
            found[name] = True if following.startswith("--") else following
    return found
