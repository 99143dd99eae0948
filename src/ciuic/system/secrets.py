"""Recognize credentials in variables, arguments and scripts, so that they are neither stored nor shown."""

import os
import re
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache

from ciuic.messages import Message

_SHAPES = re.compile(
    r"""(?x)
    ://[^/\s\0:@]*:(?P<password>[^/\s\0$][^/\s\0]*)@
    | https?://(?P<user>[\w-]{20,})@
    | [?&](?i:key|api_?key|(?:\w+_)?token|sig|(?:x-amz-)?signature|password)=(?P<query>[\w%.~+/=-]{8,})
    | (?:hooks\.slack\.com/services|/api/webhooks|/bot/v2/hook)/(?P<hook>[\w/-]{16,})
    | \bBearer[ ](?P<bearer>[\w.~+/=-]{16,})
    | (?<![\w-])(?P<token>
        hf_[A-Za-z0-9]{30,} | gh[pousr]_[A-Za-z0-9]{30,} | github_pat_\w{30,} | glpat-[\w-]{20,}
        | sk-(?:[a-z0-9]+-){0,2}[A-Za-z0-9_]{20}[\w-]* | xox[abprs]-[\w-]{10,} | wandb_v1_\w{30,}
        | A[KS]IA[A-Z0-9]{16}\b | AIza[\w-]{35} | LTAI[A-Za-z0-9]{12,} | ms-[0-9a-f]{8}-[0-9a-f-]{27}
        | eyJ[\w-]{8,}\.eyJ[\w-]{8,}\.[\w-]+
    )
    | (?P<pem>-----BEGIN[ A-Z]*PRIVATE[ ]KEY-----[^-]*(?:-----END[ A-Z]*-----)?)
    """,
    re.ASCII,
)
# `--name value`, `--name=value`, `name=value` and `"name": "value"`. NUL separates the words of a command.
_NAMED = re.compile(
    r"""(?x)
    (?<![\w.$/-])(?=(?P<prefix>(?:--(?P<option>[\w.-]+)(?:[ \t\0]+|=) | (?P<name>[\w.]+)= | "(?P<field>\w+)":[ ]*)
    ))""",
    re.ASCII,
)
_VALUE = re.compile(
    r"""(?x)
    (?<=\0)(?P<word>[^\0-][^\0]*)
    | "(?P<double>[^"\n\0]+)" | '(?P<single>[^'\n\0]+)' | (?P<bare>[^\s\0"';&|\\-][^\s\0"';&|\\]*)
    """,
    re.ASCII,
)
_EXAMINED = 512  # characters of a value that decide whether it is a credential
_LOGIN = re.compile(r"\b(?:wandb|swanlab)[ \0]+login[ \0]+(?:-[\w-]+[ \0]+)*[\"']?(?P<key>\w[\w-]{19,})")
_CERTAIN = re.compile(
    r"(?:SECRETS?|PASSWORD|PASSWD|PASSPHRASE|CREDENTIALS?|APIKEY|WEBHOOK|_JWT|APPRISE_URLS?)_"
    r"|_(?:API|ACCESS|PRIVATE|CUSTOMER|AUTH|HUB|HF|WANDB|BEARER)_?(?:KEY|TOKEN)_|^_TOKEN_$"
)
_LIKELY = re.compile(r"TOKEN_|_(?:KEY|PASS|PWD|PAT|AUTH|AUTHORIZATION|COOKIE|SK|AK)_")
# Tokens of a vocabulary, and keys of a record.
_DATA = re.compile(
    r"_(?:EOS|BOS|EOD|EOT|PAD|UNK|SEP|CLS|MASK|STOP|START|END|SPECIAL|THINK|INPUT|OUTPUT|TEXT|LABEL|PROMPT"
    r"|RESPONSE|CHOSEN|REJECTED|JSON|METRIC|SORT|CACHE|PUBLIC|FORWARD|BACKWARD"
    r"|MAX|MIN|NUM|PER|BUDGET|LIMIT|COUNT|LENGTH|SIZE|RATIO|LEVEL)_"
)
_ABOUT = re.compile(r"_(?:PATH|FILE|DIR|SOCK|ENV|TYPE|MODE|METHOD|BACKEND|PROVIDER|HELPER|NAME|USER)_$")
_SWITCH = re.compile(r"(?i)true|false|yes|no|on|off|none|null|auto|[01]|<.*>|\[\w+\]")
_RANDOM = re.compile(r"(?=.*\d)(?=.*[A-Za-z])(?=.*[A-Za-z0-9]{12})[\w+/=.-]{16,}", re.ASCII)
_PLACEHOLDER = re.compile(r"\{secret:(\w+)\}", re.ASCII)
_ANY_PLACEHOLDER = re.compile(r"\{secret:(:*\w+)\}", re.ASCII)  # a further colon marks the user's own text
_NOT_PASSED_ON = ("CIUIC_", "SUBMITIT_", "SLURM_", "SBATCH_")
_SEARCHABLE = 8  # a shorter value occurs in other text by chance


class Certainty(Enum):
    NONE = auto()
    LIKELY = auto()
    CERTAIN = auto()


def is_secret(name: str, value: str, *, certain: bool = False) -> bool:
    """Whether this environment variable may be a credential or contain one, or whether that is `certain`."""
    named = not name.startswith("BASH_FUNC_") and _by_name(name, value, certain=certain)
    return named or bool(_spans(value, certain=certain))


def secret_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """The certain credentials in an environment, and the variables that repeat one of them."""
    found = {name: value for name, value in environment.items() if is_secret(name, value, certain=True)}
    values = _searchable(found, environment)
    return found | {
        name: value
        for name, value in environment.items()
        if any(secret in value for secret in values) and not is_path(value)
    }


def is_path(value: str) -> bool:
    """A base64 key can start with a slash too, but not with a directory that exists."""
    top = re.match(r"/[^/\0]+", value)
    return top is not None and os.access(top[0], os.F_OK)


def conceal(text: str, environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """The text with `{secret:NAME}` for each credential, and the variables from which `reveal` restores them.

    NAME is the variable of `environment` that holds the value, if there is one.
    """
    known = {name: value for name, value in environment.items() if is_secret(name, value)}
    spans = _spans(text)
    for value in _searchable(known, environment):
        spans += [(match.start(), match.end(), "") for match in re.finditer(re.escape(value), text)]
    parts: list[str] = []
    used: dict[str, str] = {}
    done = 0
    for start, end, label in sorted(spans, key=lambda span: (span[0], -span[1])):
        if start >= done:
            value = text[start:end]
            holders = (name for name, held in (used | known).items() if held == value)
            name = next((name for name in holders if not name.startswith(_NOT_PASSED_ON)), "")
            name = name or _free_name(label, value, {**environment, **used})
            used[name] = value
            parts += [escape(text[done:start]), f"{{secret:{name}}}"]
            done = end
    return "".join([*parts, escape(text[done:])]), used


def escape(text: str) -> str:
    """The form of a text that `reveal` turns into this text."""
    return _ANY_PLACEHOLDER.sub(r"{secret::\1}", text)


def conceal_words(words: Sequence[str], environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """`conceal` for a command, in which an option and its value are separate words."""
    text, used = conceal("\0".join(words), environment)
    return text.split("\0") if words else [], used


def reveal(text: str, environment: Mapping[str, str]) -> str:
    """Undo `conceal`. Raises ValueError if the environment lacks a credential."""
    if missing := [name for name in concealed_names(text) if not environment.get(name)]:
        raise ValueError(Message("run_command.argument_required", names=", ".join(missing)))
    return _ANY_PLACEHOLDER.sub(
        lambda match: f"{{secret{match[1]}}}" if match[1].startswith(":") else environment[match[1]], text
    )


def concealed_names(text: str) -> list[str]:
    """The variables that `reveal` needs for this text."""
    return _PLACEHOLDER.findall(text)


def secret_values(environment: Mapping[str, str]) -> set[str]:
    """The credentials of this environment as they can appear in one line of output."""
    secrets = {name: value for name, value in environment.items() if is_secret(name, value)}
    pieces = set()
    for value in _searchable(secrets, environment):
        inner = [value[start:end] for start, end, _ in _spans(value)]
        pieces |= {line for part in (value, *inner) for line in part.splitlines() if len(line) >= _SEARCHABLE}
    return pieces


def shape_spans(text: str) -> list[tuple[int, int]]:
    """Start and end of each credential that its shape gives away, whatever it is called."""
    shapes = (*_SHAPES.finditer(text), *_LOGIN.finditer(text))
    return [match.span(str(match.lastgroup)) for match in shapes if not _PLACEHOLDER.search(match[0])]


@lru_cache(maxsize=1024)
def name_certainty(name: str) -> Certainty:
    """Whether a value of this name is a credential."""
    words = _words(name)
    if _ABOUT.search(words):
        return Certainty.NONE
    if _CERTAIN.search(words):
        return Certainty.CERTAIN
    return Certainty.LIKELY if _LIKELY.search(words) and not _DATA.search(words) else Certainty.NONE


def _words(name: str) -> str:
    return "_" + re.sub(r"[^A-Z0-9]+", "_", name.upper()) + "_"


def _searchable(secrets: Mapping[str, str], environment: Mapping[str, str]) -> set[str]:
    user = environment.get("USER")  # also a popular password of test services
    return {value for value in secrets.values() if len(value) >= _SEARCHABLE and value != user}


def _by_name(name: str, value: str, *, certain: bool) -> bool:
    """Many keys and tokens belong to the data, so an ambiguous name is `certain` only with a random value."""
    words = _words(name)
    if not value or _SWITCH.fullmatch(value) or _ABOUT.search(words):
        return False
    if is_path(value) or value.startswith(("~/", "./")):
        return False
    if _CERTAIN.search(words):
        return True
    if not _LIKELY.search(words) or re.fullmatch(r"[\d.-]{1,9}", value):
        return False
    return bool(_RANDOM.fullmatch(value)) or not (certain or _DATA.search(words))


def _spans(text: str, *, certain: bool = False) -> list[tuple[int, int, str]]:
    """Start, end and name (empty if it has none) of each credential that is written out in the text."""
    spans = []
    covered = 0
    for match in _NAMED.finditer(text):
        name, start = match["option"] or match["name"] or match["field"], match.end("prefix")
        if start < covered or (name_certainty(name) is Certainty.NONE and not _LIKELY.search(_words(name))):
            continue
        head = _VALUE.match(text, start, start + _EXAMINED)
        if head is None and text.startswith(("'", '"'), start):  # a long quoted value
            head = _VALUE.match(text, start)
        if head is None:
            continue
        group = str(head.lastgroup)
        value = head[group]
        literal = group in {"single", "word"}
        computed = re.search(r"^\$\{?[A-Z_]+\}?$|\{secret:" if literal else r"\$[\w({]|`|^[({]", value)
        if not computed and _by_name(name, value, certain=certain or not name.isupper()):
            start, covered = (_VALUE.match(text, start) or head).span(group)
            spans.append((start, covered, name))
    return spans + [(start, end, "") for start, end in shape_spans(text)]


def _free_name(label: str, value: str, taken: Mapping[str, str]) -> str:
    stem = f"SECRET_{label.upper() or 'ARGUMENT'}"
    if re.fullmatch(r"[A-Z_][A-Z0-9_]*", label) and not label.startswith(_NOT_PASSED_ON):
        # Under its own name, a script's setting would also be in effect before the line that makes it.
        stem = label if is_secret(label, value, certain=True) else f"VALUE_OF_{label}"
    stem = re.sub(r"\W", "_", stem)
    names = (stem, *(f"{stem}_{number}" for number in range(2, len(taken) + 3)))
    return next(name for name in names if name not in taken)
