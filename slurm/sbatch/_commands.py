"""Recognizes how a script starts its work, from its text alone. Pure."""

import re
from collections.abc import Iterator, Sequence
from itertools import dropwhile

_BEFORE_PROGRAM = re.compile(
    r"if|then|else|elif|do|while|until|!|\{|exec|eval|time|nohup|setsid|env|timeout|xargs|sshpass|stdbuf|command"
    r"|(?:ba)?sh|python[\d.]*|\w+=.*|[-\d].*|\{\}"
)
_REMOTE_SHELLS = frozenset({"ssh", "pdsh", "pssh", "parallel-ssh", "clush"})
_WITH_VALUE = re.compile(r"-[bcDEeFhHIiJLlmOopRSuWwx]")
_HOUSEKEEPING = re.compile(
    r"hostname|nvidia-smi|ibstat|ip|ifconfig|mkdir|rm|cp|ls|cat|df|free|date|uptime|true|exit|echo|p?kill|killall|"
)
_DEEPSPEED_OVER_SSH = re.compile(r"\s(?:-H|--hostfile|--deepspeed_hostfile)[\s=](?!/dev/null)")
_DEEPSPEED_WITHOUT = re.compile(
    r"--no_ssh\s|launcher[\s=](?!pdsh)|--num_(?:nodes|machines)[\s=]1\s", re.IGNORECASE
)


def command_lines(text: str) -> Iterator[tuple[int, str]]:
    """Numbered lines without comments and without plain `echo`, which often shows how to submit the script."""
    joined, first = "", 0
    for number, line in enumerate(text.split("\n"), start=1):
        first = first if joined else number
        if line.endswith("\\"):
            joined += line[:-1] + " "
            continue
        command = re.sub(r"(?:^|\s)#.*", "", joined + line)
        yield (
            first,
            re.sub(r"""\b(?:echo|printf)\s+(?:-\w+\s+)?(?:"(?:(?!\$\()[^"])*"|'[^']*')""", "", command),
        )
        joined = ""


def calls(text: str) -> Iterator[tuple[str, list[str]]]:
    """The program and the arguments of each simple command, roughly as a shell would split them."""
    for _, line in command_lines(text):
        for command in re.split(r"[;&|(`]", line):
            words = list(
                dropwhile(lambda word: _BEFORE_PROGRAM.fullmatch(word.strip("'\"")), command.split())
            )
            if words:
                yield words[0].strip("'\""), words[1:]


def starts_work_through_ssh(text: str) -> bool:
    """Whether the script runs more than housekeeping on other nodes outside Slurm's steps."""
    for path, arguments in calls(text):
        program, line = path.rpartition("/")[2], f" {' '.join(arguments)} "
        if program in _REMOTE_SHELLS and _runs_work(arguments, names_host=program == "ssh"):
            return True
        launches = program in {"deepspeed", "ds", "accelerate"} and _DEEPSPEED_OVER_SSH.search(line)
        if launches and not _DEEPSPEED_WITHOUT.search(line):
            return True
    return False


def _runs_work(arguments: Sequence[str], *, names_host: bool) -> bool:
    """A tunnel has no remote command. One whose quote is still open goes on after a separator."""
    plain = [
        word
        for before, word in zip(["", *arguments], arguments, strict=False)
        if not word.startswith(("-", ">", "2>")) and not _WITH_VALUE.fullmatch(before) and before != ">"
    ]
    remote = " ".join(plain[names_host:])
    unfinished = remote.count('"') % 2 or remote.count("'") % 2
    return bool(unfinished) or not _HOUSEKEEPING.fullmatch(remote.strip("'\" ").partition(" ")[0])
