"""Remove credentials and terminal escapes from text that a program wrote, before it is cut, stored or shown.

Every function takes linear time and keeps the line breaks.
"""

import json
import re
import string
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any
from urllib.parse import quote, quote_plus

from ciuic.messages.compose import edited
from ciuic.system.secrets import Certainty, name_certainty, secret_values, shape_spans

MASK = "***"
Span = tuple[int, int]

_ESCAPE = re.compile(
    r"(?:\x1b\[|\x9b)[0-?]*+[ -/]*+[@-~]?"  # colours and cursor movements
    r"|\x1b[\]PX^_][^\x07\x1b\n]*+(?:\x07|\x1b\\)?"  # window titles, links, images
    r"|\x1b[ -/]*+[0-~]?"
)
_CONTROL = re.compile(r"[\x01-\x08\x0e-\x1f\x7f-\x9f]")
# They can touch a credential without being part of it: a colour, or a line break in a repr.
_SEPARATOR = re.compile(r"\x1b\[[0-9;]{0,32}m|\\[nrt]")
# The shapes of src/ciuic/system/secrets.py are slow to search for, so the text must contain one of these first.
_SHAPE_HINT = re.compile(
    r"://|[?&]|Bearer |hf_|gh[pousr]_|github_pat_|glpat-|sk-|xox|wandb|swanlab|A[KS]IA|AIza|LTAI|ms-|eyJ|/hook|hooks"
)
_OUTPUT_SHAPES = tuple(
    re.compile(pattern, re.ASCII)
    for pattern in (
        r"://[\w.%+-]{0,128}+:(?!\d+[/?\s\"',]|\{secret:)((?>(?!://)[^\s@\"']){1,256}+)@(?!sha256:)",
        r"(hf_(?<![A-Za-z0-9]hf_)(?=[a-z]{0,64}[A-Z0-9])[A-Za-z0-9]{20,}+)",
        r"(sk-(?<![\w-]sk-)(?=[\w-]{0,64}?[A-Z])(?=[\w-]{0,64}?\d)[\w-]{32,}+)",
        r"SEC([0-9a-f]{64})\b",
        r"curl[^\n]{0,256}?[ '\"](?:-u|--user)[ ='\",]{1,4}[\w.@+-]{1,128}+:([^\s'\"]{1,256}+)",
        r"(?:密码|密钥|令牌) ?[:：=] ?(?=[!-~]{0,64}\d)([!-~]{6,256}+)",
        r"/bot\d{6,12}:([\w-]{30,}+)",
        r"/(?:webhookb2|hooks)/(?=[a-z-]{0,32}[A-Z0-9])([\w@-]{24,}+[\w@/-]*+)",
    )
)
_LOWER_CASE_SHAPES = tuple(
    re.compile(pattern, re.ASCII)
    for pattern in (
        r"[?&](?:amp;)?(?:x-(?:amz|goog|oss|cos)-|q-)?(?:sign|sig|signature|security-token)=([\w%.~+/=-]{8,}+)",
        r"authorization[\"']?\s?[:=][ b\"']{0,4}(?:basic|bearer|token) ([\w.~+/=-]{6,}+)",
    )
)
_PRIVATE_KEY = re.compile(r"-----BEGIN[ A-Z]{0,24}PRIVATE KEY-----((?>(?!-----).){0,16384}+)", re.DOTALL)
_KEY_LINE = re.compile(r"[A-Za-z0-9+/]{16,}+=*")
_ASSIGNMENT = re.compile(
    r"(?:token|key|secret|pass|pwd|credential|auth|cookie|webhook|jwt|apprise)[\w-]{0,40}+"
    r"(?=(?P<sign>\\?[\"']? {0,24}+(?:[=:]|,(?= ?[\"'])) {0,24}+| +))",
    re.ASCII,
)
_VALUE = re.compile(
    r"""b?(?P<quote>\\?["'])(?P<quoted>(?>(?!(?P=quote))[^\n]){1,4096}+)|(?P<bare>[^\s"',;&)}\]]{1,4096}+)"""
)
_LONGEST_REJECTED = 256  # only so much of a value is examined, since the search resumes inside it
_NAME_CHARACTERS = string.ascii_letters + string.digits + "_-"
_WORD_BORDER = re.compile(r"(?<=[a-z])(?=[A-Z])")
_NOT_LITERAL = re.compile(
    r"(?i)(?:true|false|yes|no|on|off|none|null|auto|[01]|\*+|\.+)$|[<\[({=*]|\$[({a-z_]+[)}]?$|[~.]/"
)
_CODE = re.compile(
    r"[A-Za-z_][\w.]*[(\[]|[a-z_]+(?:\.[a-z_]+)+$|(?i:[a-z_]*(?:token|key|secret|passw(?:or)?d))$|f$"
)
_RANDOM = re.compile(
    r"(?=[\w+/=-]*+(?:$|[.:!?]))(?:.*?(?<![A-Za-z0-9])(?=[A-Za-z]*+\d)(?=\d*+[A-Za-z])[A-Za-z0-9]{16}"
    r"|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?=[^a-z]*+[a-z])(?=[^A-Z]*+[A-Z])(?=\D*+\d)[A-Za-z0-9+/]{32})",
    re.ASCII,
)
_PUBLIC_NAME = re.compile(
    r"(?:^|_)(?:COMMIT|SHA\d*|HASH|DIGEST|REV|REVISION|VERSION|ID|UUID|NAME|DEVICES)(?:_|$)"
)
_SHORTEST = 8
_CACHED_LENGTH = 1000
_CUT = " … (cut)"
_KEY_END = re.compile(r"-----END[ A-Z]{0,24}PRIVATE KEY-----")
# A full line of a PEM or OpenSSH key, which may arrive alone. It has both cases, unlike a digest.
_KEY_BODY = re.compile(r"\n([A-Za-z0-9+/]{64}(?:[A-Za-z0-9+/]{6})?)(?=\r?$)", re.MULTILINE)
_KEY_CHARACTERS = string.ascii_letters + string.digits + "+/=\r\n"
_WORD_CHARACTERS = string.ascii_letters + string.digits + re.sub("[\"',]", "", string.punctuation)


def strip_escapes(text: str) -> str:
    """The text without terminal escape sequences, and with spaces for other control characters."""
    return text if text.isprintable() else _CONTROL.sub(" ", _ESCAPE.sub("", text))


def mask(text: str) -> str:
    """The text with `***` for whatever has the shape of a credential."""
    if len(text) < _SHORTEST:
        return text
    parts, done = [], 0
    for start, end in sorted(_spans(text)):
        if start >= done:
            parts += [text[done:start], MASK]
        done = max(done, end)
    return "".join([*parts, text[done:]]) if parts else text


def sanitize(text: str) -> str:
    """`strip_escapes` and `mask`. A message keeps its code."""
    return edited(text, lambda part: mask(strip_escapes(part)))


_sanitize_cached = lru_cache(maxsize=4096)(sanitize)


def sanitize_json(value: Any) -> Any:
    """`sanitize` for every string value of a JSON document."""
    if isinstance(value, str):
        # A journal repeats most of its strings. Only plain ones are cached: a message equals its English text.
        return (
            _sanitize_cached(value) if type(value) is str and len(value) < _CACHED_LENGTH else sanitize(value)
        )
    if isinstance(value, dict):
        return {name: sanitize_json(item) for name, item in value.items()}
    return [sanitize_json(item) for item in value] if isinstance(value, list | tuple) else value


def masker(environment: Mapping[str, str], exported: Collection[str] = ()) -> Callable[[str], str]:
    """A `mask` that also knows the credentials in this environment.

    A variable in `exported` was kept out of the run's files on purpose, so a random value counts under any name.
    """
    values = secret_values(environment) | {
        value
        for name in exported
        if _is_random(value := environment.get(name, "").strip()) and not _PUBLIC_NAME.search(name.upper())
    }
    forms = {form for value in values for form in _printed_forms(value)}
    ordered = sorted(forms, key=len, reverse=True)
    starts = {form[: end + 1] for form in forms for end, it in enumerate(form) if it not in _WORD_CHARACTERS}

    def mask_all(text: str) -> str:
        for form in ordered:
            text = text.replace(form, MASK)
        for start in sorted(starts, key=len, reverse=True) if _CUT in text else ():
            text = text.replace(start + _CUT, MASK + _CUT)
        return mask(text)

    return mask_all


def _printed_forms(value: str) -> set[str]:
    """As it is, in a URL, and inside a JSON or Python string, which escapes `'` only if it also holds `"`."""
    literals = (json.dumps(value), json.dumps(value, ensure_ascii=False), repr(value))
    escaped = {literal[1:-1] for literal in literals} | {repr(f'"{value}')[2:-1]}
    return {value, quote(value), quote(value, safe=""), quote_plus(value), *escaped}


def mask_lines(lines: Sequence[str], edit: Callable[[str], str]) -> list[str]:
    """Mask consecutive lines at once: that is faster, and a private key spans several."""
    joined = "\n".join(lines)
    masked = edit(joined)
    return list(lines) if masked == joined else masked.split("\n")


def marked_cut(text: str) -> str:
    """For a text that was cut before masking: its last word may be part of a credential, which `mask` would miss.

    The mark lets `masker` recognize the earlier words of one.
    """
    return text.rstrip(_WORD_CHARACTERS) + _CUT


def first_words(text: str, limit: int) -> str:
    """At most `limit` characters of a text that is masked later."""
    return text if len(text) <= limit else marked_cut(text[: limit - len(_CUT)])


def _spans(text: str) -> Iterator[Span]:
    plain = (
        _SEPARATOR.sub(lambda match: " " * len(match[0]), text) if "\\" in text or "\x1b" in text else text
    )
    lower = plain.lower() if plain.isascii() else plain.encode("ascii", "replace").lower().decode()
    yield from _assignments(text, plain, lower)
    if _SHAPE_HINT.search(plain):
        for start, end in shape_spans(plain):
            # A private key is masked line by line. `docker://image:tag@sha256:` only looks like a password.
            if not plain.startswith("-----BEGIN", start) and not plain.startswith("@sha256:", end):
                yield start, end
    for patterns, searched in ((_OUTPUT_SHAPES, plain), (_LOWER_CASE_SHAPES, lower)):
        for pattern in patterns:
            for match in pattern.finditer(searched):
                yield match.span(1)
    yield from _key_lines(plain)


def _key_lines(plain: str) -> Iterator[Span]:
    """The lines of private keys, of which the text may hold only a part."""
    for match in _PRIVATE_KEY.finditer(plain):
        yield from (line.span() for line in _KEY_LINE.finditer(plain, *match.span(1)))
    for match in _KEY_BODY.finditer(f"\n{plain}"):
        if match[1] not in {match[1].lower(), match[1].upper()}:
            yield match.start(1) - 1, match.end(1) - 1
    for match in _KEY_END.finditer(plain):  # its first line may have been skipped
        before = plain[max(0, match.start() - 16384) : match.start()]
        start = match.start() - len(before) + len(before.rstrip(_KEY_CHARACTERS))
        yield from (line.span() for line in _KEY_LINE.finditer(plain, start, match.start()))


def _assignments(text: str, plain: str, lower: str) -> Iterator[Span]:
    """The values in `name=value`, `name: value`, `"name": "value"` and `--name value`."""
    position = 0
    while match := _ASSIGNMENT.search(lower, position):
        position, sign = match.end(), match["sign"]
        before = plain[max(0, match.start() - 48) : match.start()]
        name = before[len(before.rstrip(_NAME_CHARACTERS)) :] + plain[match.start() : position]
        if not name.startswith("--") and "=" not in sign and ":" not in sign:
            continue
        start = match.end("sign")
        head = _VALUE.match(text, start, start + _LONGEST_REJECTED)
        if head is None:
            continue
        group = "quoted" if head["quoted"] else "bare"
        literal = group == "quoted" or sign == "=" or name.startswith("--")
        if _is_credential(name, head[group], literal=literal, quoted=group == "quoted"):
            span = (_VALUE.match(text, start) or head).span(group)
            position = span[1]
            yield span


def _is_credential(name: str, value: str, *, literal: bool, quoted: bool) -> bool:
    """`literal`: the syntax marks it as a value. After `password: `, a sentence may just go on."""
    if _NOT_LITERAL.match(value) or (not quoted and (_CODE.match(value) or value.startswith("--"))):
        return False
    certainty = name_certainty(_WORD_BORDER.sub("_", name))
    if certainty is Certainty.NONE:
        return False
    if _is_random(value):
        return True
    if value.startswith("/") or re.fullmatch(r"[\d.e-]{1,5}", value):
        return False
    if certainty is Certainty.CERTAIN and name.strip("-").lower() != "token":
        return literal or (len(value) >= 6 and value.isascii() and any(map(str.isdigit, value)))
    mixed = len(value) >= _SHORTEST and re.search(r"\d", value) and re.search(r"[A-Za-z]{2}", value)
    return bool(literal and mixed and (name.isupper() or name.lower().endswith("token")))


def _is_random(value: str) -> bool:
    is_path = value.startswith("/") and re.match(r"/[a-z][a-z0-9_.-]*/", value) is not None
    return not is_path and _RANDOM.match(value[:_LONGEST_REJECTED]) is not None
