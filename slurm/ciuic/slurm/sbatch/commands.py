"""Recognizes how a script starts its work, from its text alone. Pure."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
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
_KEYWORDS = r"\s*(?:(?:do|then|else|if|elif|while|until|!|\{)\s+)*"
_STARTS = r"\b(?:python[\d.]*|torchrun|accelerate|deepspeed|srun|mpirun)\s|\.(?:py|sh)\b"
_CONDITION = re.compile(r"\s*(?:(?:do|then|else)\s+)?(?:if|elif|(?P<loop>while|until))\s")
_TESTED = re.compile(
    r"\|\|[ \t]*+(?!(?:true|echo|exit|return)\b|[:;\n]|\Z|\{[^}]*\bexit\b)"
    r"|&&[^\n]*\b(?:break|exit|return)\b"
    r"|[;\n]\s*+(?!(?:echo|exit|return)\b)[^;\n]*\$(?:\?|\{PIPESTATUS)"
)
_ON_FAILURE = re.compile(
    r"(?:\|\||\bif !|\s(?:-ne|-gt|!=|else)\s|&&\s*exit)(.*?)(?:\b(?:exit|fi)\b|\Z)", re.DOTALL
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


def scripts_in(arguments: Iterable[str]) -> set[str]:
    return {word.rpartition("/")[2] for word in arguments if word.endswith((".py", ".sh"))}


def has_fallback(text: str, names: Collection[str], *, any_handler: bool = False) -> bool:
    """Whether the script tests the status of the program with one of these names, and can then start one again.

    `any_handler`: it is enough that the script goes on by `||` or `if`, or reads `$?`.
    """
    text = "\n".join(line for _, line in command_lines(re.sub(r"(\|\||&&)[ \t]*\n", r"\1", text)))
    functions = "".join(rf"|{name}\b(?!\s*\()" for name in re.findall(r"(\w+)\s*\(\)", text))
    indirect = rf'(?:^|(?<=[;|&\n])){_KEYWORDS}(?:"?\$[@{{\w]{functions})'
    starts = re.compile(f"{_STARTS}|{indirect}")

    def is_ours(command: str) -> bool:
        if any(re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", command) for name in names if name):
            return True
        unnamed = ("$" in command or re.match(indirect, command)) and not re.search(r"\.py\b| -c ", command)
        return bool(starts.search(command) and (unnamed or not names))

    parts = re.split(r"(\|\||&&|[;\n])", text)
    places = [place for place in range(0, len(parts), 2) if is_ours(parts[place])]
    for place in places:
        condition, rest = _CONDITION.match(parts[place]), "".join(parts[place + 1 :])
        if any_handler and (condition or rest.startswith("||") or _TESTED.match(rest)):
            return True
        if condition or _TESTED.match(rest):
            loops = len(re.findall(r"\bdone\b", rest)) > len(re.findall(r"\bdo\b", rest))
            handler = _ON_FAILURE.search(parts[place] + rest)
            after = handler[1].replace(parts[place].partition("!")[2], "", 1) if handler else ""
            if loops or (condition and condition["loop"]) or place < places[-1] or starts.search(after):
                return True
    return False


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
