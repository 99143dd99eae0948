"""The simple commands in shell text, as far as they can be told without running it."""

import re
from collections.abc import Iterator

_TOKEN = re.compile(
    r"""(?x)
    (?P<comment>\#.*)
    | (?P<redirection>\d*(?:&>>?|[<>]&|<<<|>>|[<>])[ \t]*[^\s;&|()<>]*)
    | (?P<array>\w+\+?=\((?>[^()]|\([^()]*\))*+\))
    | (?P<word>(?>\$\((?>[^()]|\([^()]*\))*+\) | \$\{[^{}]*\} | "(?>[^"\\]|\\[\s\S])*+" | '[^']*' | `[^`]*`
        | \\[\s\S] | [^\s;&|()<>"'\\])++)
    | (?P<separator>[\n;&|()])
    """
)
_HERE_DOCUMENT = re.compile(r"""(?ms)(?<!<)<<-?[ \t]*["'\\]?(\w+)["']?([^\n]*)\n.*?^\s*\1$""")
_ASSIGNMENT = re.compile(r"(?s)([A-Za-z_]\w*)(\+?)=(.*)")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:\[[@*]\]|:?[-=]([^{}]*))?\})")
_KEYWORDS = frozenset({"if", "then", "elif", "else", "while", "until", "do", "!", "{"})
_DECLARATIONS = frozenset({"export", "local", "declare", "readonly", "typeset"})
_LONGEST_VALUE = 20_000


def simple_commands(text: str) -> Iterator[list[str]]:
    """The words of each command, without quotes. Variables that the text assigns are replaced by their values."""
    variables: dict[str, str] = {}
    for raw in _statements(text):
        words = list(raw)
        while words and (words[0] in _KEYWORDS | _DECLARATIONS or _ASSIGNMENT.fullmatch(words[0])):
            if assignment := _ASSIGNMENT.fullmatch(words.pop(0)):
                name, append, value = assignment.groups()
                value = " " + value[1:-1] if value.startswith("(") else value
                value = (variables.get(name, "") if append else "") + _expanded(_unquoted(value), variables)
                variables[name] = value[:_LONGEST_VALUE]
        command = [part for word in words for part in _fields(word, variables)]
        if command:
            yield command


def _statements(text: str) -> Iterator[list[str]]:
    words: list[str] = []
    text = _HERE_DOCUMENT.sub(r"\2", text.replace("\\\n", ""))
    for match in _TOKEN.finditer(text + "\n"):
        if match.lastgroup == "separator":
            yield words
            words = []
        elif match.lastgroup in {"word", "array"}:
            words.append(match[0])


def _fields(word: str, variables: dict[str, str]) -> list[str]:
    if word.startswith("'"):
        return [_unquoted(word)]
    value = _expanded(_unquoted(word), variables)
    splits = _VARIABLE.fullmatch(word) or re.fullmatch(r'"\$\{\w+\[@\]\}"', word)
    return value.split() if splits else [value]


def _unquoted(word: str) -> str:
    def inner(match: re.Match[str]) -> str:
        return re.sub(r'\\(["$\\])', r"\1", match[1]) if match[1] else match[2] or match[3] or ""

    return re.sub(r"""(?s)"((?>[^"\\]|\\.)*+)"|'([^']*)'|\\(.)""", inner, word)


def _expanded(text: str, variables: dict[str, str]) -> str:
    """A default is used only if it names a program: the environment may well set a variable such as MASTER_ADDR."""

    def value(match: re.Match[str]) -> str:
        default = (
            match[3] if match[3] and re.search("python|torchrun|accelerate|deepspeed", match[3]) else None
        )
        return variables.get(match[1] or match[2], default or match[0])

    return _VARIABLE.sub(value, text)
