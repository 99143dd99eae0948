"""Help of the command line: commands grouped by task, and help and usage errors in Chinese.

The English texts are in the commands and in typer. `ciuic/messages/help.zh.toml` translates them.
"""

import re
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from io import StringIO
from typing import TYPE_CHECKING, Any
from unicodedata import east_asian_width

import typer
from typer.core import TyperGroup

from ciuic.messages.language import language
from ciuic.messages.message import CATALOG
from ciuic.states import ExitCode

if TYPE_CHECKING:
    from typer._click.formatting import HelpFormatter
else:
    HelpFormatter = typer.Context.formatter_class  # click's, or that of the copy in newer versions of typer

GROUPS = {
    "Start a run": ("run", "submit", "check", "supervise"),
    "Watch": ("status", "logs", "wait", "explain"),
    "Control": ("pause", "resume", "cancel", "set", "rm", "ack", "silence"),
    "Results": ("report", "checkpoints", "export"),
    "Set up": ("demo", "init", "doctor", "alert-test", "service", "trainer", "tune"),
    "Investigate": ("diagnose", "dump", "profile", "bench", "replay", "simulate"),
}
_PLACEHOLDERS = {
    r"^([^-].*) <[^|]*>$": r"\1",  # an argument's name is its placeholder
    r"<(list\[)?(int|float)[^|>]*>": "N",
    r"<(list\[)?([Pp]ath|file|dir)[^|>]*>": "PATH",
    r"<(list\[)?str\]?>": "TEXT",
    r"\[(\[\w+\]…?)\]": r"\1",
    r"\{([^}]*)\}": r"\1",
    r"…\.\.\.": "...",
}
_LANGUAGE = "ciuic.help_language"
# A line may end after a space or a Chinese character, but not before closing or after opening punctuation.
_UNBREAKABLE = re.compile(r"[（“]*(?:\[[一-鿿]+|[!-~]+|\S)[，。；：、？…”）\]]*\s*")


class Commands(TyperGroup):
    """The top-level command."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        commands: list[Any] = [self]
        while commands:
            command = commands.pop()
            command.context_class = _Context
            commands += getattr(command, "commands", {}).values()

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Find `--lang` first: help and usage errors are shown before that option is processed."""
        option, others = _split_language(args)
        ctx.meta[_LANGUAGE] = language(option)
        command: Any = self
        rest = others
        while rest and rest[0] in getattr(command, "commands", {}):
            command, rest = command.commands[rest[0]], rest[1:]
        # With --help, --lang is accepted everywhere. In a command that has it, it may belong to a user's program.
        has_option = any("--lang" in parameter.opts for parameter in command.params)
        for_help = "--help" in (rest[:1] if has_option else rest)
        with _translated_errors(ctx):
            return super().parse_args(ctx, others if for_help else args)

    def invoke(self, ctx: Any) -> Any:
        """Run the command. If its configuration is wrong, print the problems and exit with 78."""
        try:
            with _translated_errors(ctx):
                return super().invoke(ctx)
        except ValueError as error:
            from ciuic.config import ConfigError

            if not isinstance(error, ConfigError):
                raise
            typer.echo(error.told(), err=True)
            raise typer.Exit(ExitCode.CONFIG) from error

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        shown = [name for name in self.list_commands(ctx) if not self.commands[name].hidden]
        others = [name for name in shown if not any(name in names for names in GROUPS.values())]
        column = max(map(len, shown))
        for heading, names in {**GROUPS, "Commands": others}.items():
            if rows := [
                (name.ljust(column), self.commands[name].get_short_help_str(formatter.width - 6 - column))
                for name in names
                if name in shown
            ]:
                with formatter.section(heading):
                    formatter.write_dl(rows)


def _split_language(args: list[str]) -> tuple[str, list[str]]:
    """The value of `--lang` before any `--`, and the other words."""
    option, others, words = "", [], iter(args)
    for word in words:
        name, equals, value = word.partition("=")
        if name == "--lang":
            option = value if equals else next(words, "")
        else:
            others += [word, *words] if word == "--" else [word]
    return option, others


class _Context(typer.Context):
    def make_formatter(self) -> HelpFormatter:
        width = super().make_formatter().width
        if self.meta.get(_LANGUAGE) != "zh":
            return _Formatter(width=width)
        return _ChineseFormatter(getattr(self.command, "commands", {}), width)


class _Formatter(HelpFormatter):
    """Shows placeholders where newer versions of typer show Python's types."""

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        super().write_usage(prog, _with_placeholders(args), prefix)

    def write_dl(self, rows: Sequence[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        super().write_dl([(_with_placeholders(name), text) for name, text in rows], col_max, col_spacing)


def _with_placeholders(text: str) -> str:
    for pattern, placeholder in _PLACEHOLDERS.items():
        text = re.sub(pattern, placeholder, text)
    return text


class _ChineseFormatter(_Formatter):
    """Translates and wraps each text. The base class counts characters, so a backspace turns its wrapping off."""

    def __init__(self, commands: dict[str, Any], width: int) -> None:
        super().__init__(width=width)
        self.commands = commands

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        self.write(
            _wrap(_rewrite(f"{prefix or 'Usage: '}{prog} {_with_placeholders(args)}"), self.width) + "\n"
        )

    def write_heading(self, heading: str) -> None:
        self.write(f"{translate(heading)}：\n")

    def write_text(self, text: str) -> None:
        width = self.width - self.current_indent
        super().write_text("\n\n".join("\b\n" + _wrap(translate(part), width) for part in text.split("\n\n")))

    def write_dl(self, rows: Sequence[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        rows = [(_with_placeholders(name), text) for name, text in rows]
        width = (
            self.width - self.current_indent - min(max(len(row[0]) for row in rows), col_max) - col_spacing
        )
        wrapped = [(name, text and "\b\n" + _wrap(self._row(name, text), width)) for name, text in rows]
        super().write_dl(wrapped, col_max, col_spacing)

    def _row(self, name: str, text: str) -> str:
        if command := self.commands.get(name.strip()):
            first, stop, _ = translate((command.help or "").split("\n\n")[0]).partition("。")
            return first + stop if stop else text
        notes = re.search(r"(^|  | ?\\)\[.*\]$", text)  # such as the default; typer 0.16 escapes the bracket
        return translate(text[: notes.start()]) + _rewrite(notes[0]) if notes else translate(text)


@contextmanager
def _translated_errors(ctx: typer.Context) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # typer does not export the class of usage errors
        if ctx.meta[_LANGUAGE] == "zh" and hasattr(error, "show"):
            error.show = partial(_show_translated, error.show)
        raise


def _show_translated(show: Any, file: Any = None) -> None:
    show(english := StringIO())
    typer.echo(_rewrite(english.getvalue()), file, nl=False, err=True)


@cache
def translations() -> dict[str, dict[str, str]]:
    """The tables `texts` and `patterns`."""
    return tomllib.loads(CATALOG.with_name("help.zh.toml").read_text(encoding="utf-8"))


def translate(paragraph: str) -> str:
    """In Chinese, or in English if there is no translation."""
    english = " ".join(paragraph.split())
    return translations()["texts"].get(english, english)


def _rewrite(text: str) -> str:
    """Translate the texts of typer that contain values."""
    for pattern, chinese in translations()["patterns"].items():
        text = re.sub(pattern, chinese, text, flags=re.MULTILINE)
    return text


def _wrap(text: str, width: int) -> str:
    lines = [""]
    for part in _UNBREAKABLE.findall(text):
        line = lines[-1] + part.rstrip()
        if lines[-1] and sum(2 if east_asian_width(char) in {"W", "F", "A"} else 1 for char in line) > width:
            lines.append("")
        lines[-1] += part
    return "\n".join(line.rstrip() for line in lines)
