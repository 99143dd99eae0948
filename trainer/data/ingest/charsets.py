"""Strict, streaming text decoding with encoding detection.

A wrong guess would corrupt the corpus, and general-purpose detectors always answer. So a legacy encoding is accepted
only when it yields everyday characters; charset-normalizer ranks the candidates for everything else.
"""

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import IO

from contract.messages import Message, join
from trainer.data.ingest.errors import PrepareError

_BLOCK_BYTES = 1 << 18
_SAMPLE_BYTES = 1 << 16
_BOMS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), "utf-8-sig"),
)
_WESTERN = frozenset(
    "àáâãäåæçèéêëìíîïñòóôõöøùúûüßœÀÁÂÃÄÅÆÇÈÉÊËÍÎÑÓÔÕÖØÚÜŒ€£¥©®™°±×÷½¼¾²µ§·•–—…‘’“”„«»¡¿ºª\xa0"
)
# Rare code pages are left out: on short samples they outrank the right one by chance.
_COMMON_ENCODINGS = (
    "cp1252", "cp1251", "cp1250", "cp932", "cp949", "euc_jp", "gb18030", "cp950", "koi8_r", "cp866", "iso8859_2",
    "big5hkscs", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874",
)  # fmt: skip
_PREVIEW_CHARACTERS = 40
_RANKED_BYTES = 512
_STRICT = "ciuic-strict"
_HUNGARIAN = re.compile("õ(?!e)")  # ő in cp1250; Portuguese has only õe
_MISREAD = re.compile(
    r"[À-ž]{4,}|[\u2500-\u25ff]|[a-zA-Z][\u0370-\u0e7f]+|[\u0370-\u0e7f]+[a-zA-Z]|[а-яα-ω][А-ЯΑ-Ω]+"
    r"|[a-zÀ-ÿ][¡-¿]+[a-zÀ-ÿ]"
)
_ASCII = re.compile(r"[\x00-\x7f]+")
_HIGH_BYTES = re.compile(rb"[\x80-\xff]+")


class TextDecoder:
    """Iterates over a byte stream as blocks of text. `fallback` is the encoding of files that are not UTF-8."""

    def __init__(self, stream: IO[bytes], name: str, fallback: str = "") -> None:
        self._stream, self._name, self._fallback = stream, name, fallback
        self._line = 1
        self.encoding = ""  # stays empty while everything is ASCII

    def __iter__(self) -> Iterator[str]:
        block = self._stream.read(_BLOCK_BYTES)
        self.encoding = _unicode_encoding(block, self._fallback)
        while block and not self.encoding and block.isascii():
            yield self._checked(block.decode("ascii"))
            block = self._stream.read(_BLOCK_BYTES)
        if not block:
            return
        block += self._stream.read(_SAMPLE_BYTES)
        self.encoding = self.encoding or self._detect(block)
        decoder = codecs.getincrementaldecoder(self.encoding)(_STRICT)
        try:
            while block:
                yield self._checked(decoder.decode(block))
                block = self._stream.read(_BLOCK_BYTES)
            if rest := decoder.decode(b"", final=True):
                yield rest
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                self._line += error.object[: error.start].decode(self.encoding, "replace").count("\n")
            raise PrepareError(
                Message("prepare.invalid_encoding", name=self._name, line=self._line, encoding=self.encoding)
            ) from error

    def _checked(self, text: str) -> str:
        if (position := text.find("\0")) >= 0:
            line = self._line + text.count("\n", 0, position)
            raise PrepareError(Message("prepare.binary", name=self._name, line=line))
        self._line += text.count("\n")
        return text

    def _detect(self, block: bytes) -> str:
        first = next(_HIGH_BYTES.finditer(block)).start()
        sample = block[max(first - 1, 0) : first + _SAMPLE_BYTES]
        if _is_mostly_utf8(sample):
            return "utf-8"
        if encoding := self._fallback or _legacy_encoding(sample):
            return encoding
        line = self._line + block.count(b"\n", 0, first)
        self._checked(block.decode("latin-1"))
        raise PrepareError(
            join(
                [Message("prepare.encoding_uncertain", name=self._name, line=line), *_candidates(block)],
                "lines",
            )
        )


def _candidates(block: bytes) -> list[str]:
    """Each common encoding that can decode the block, likeliest first, with a preview to choose by."""
    from charset_normalizer import from_bytes

    # Without the ASCII around them: field names and markup would dominate the statistics.
    words = b" ".join(word for word in re.split(rb'[\s",<>]+', block) if not word.isascii())
    sample = words if len(words) < _SAMPLE_BYTES else words[:_SAMPLE_BYTES].rsplit(b" ", 1)[0]
    repeated = b" ".join([sample] * (1 + _RANKED_BYTES // (len(sample) + 1)))  # it does not judge short texts
    ranked = [match.encoding for match in from_bytes(repeated, cp_isolation=list(_COMMON_ENCODINGS))]
    readings: dict[str, str] = {}
    for encoding in (*ranked, *_COMMON_ENCODINGS):
        with suppress(UnicodeError):
            readings.setdefault(codecs.getincrementaldecoder(encoding)().decode(sample), encoding)
    usable = [text for text in readings if text and not re.search(r"[\x80-\x9f\ue000-\uf8ff]", text)]
    return [
        Message(
            "prepare.encoding_candidate", encoding=readings[text], preview=repr(text[:_PREVIEW_CHARACTERS])
        )
        for text in sorted(usable, key=_oddity)
    ]


def _oddity(text: str) -> int:
    """From 0 to 4, how much of the text looks like the result of a wrong code page."""
    rare = [
        each
        for each in text
        if each >= "\u3400" and each not in _common_chinese() and not "가" <= each <= "힣"
    ]
    odd = len(rare) + sum(map(len, _MISREAD.findall(text)))
    return round(4 * min(odd / max(len(_ASCII.sub("", text)), 1), 1))


def _unicode_encoding(head: bytes, fallback: str) -> str:
    """The encoding that a byte order mark or UTF-16 line ends reveal; "" if there is none."""
    for marks, encoding in _BOMS:
        if head.startswith(marks):
            return encoding
    if fallback and codecs.lookup(fallback).name.startswith(("utf-16", "utf-32", "iso2022", "hz")):
        return fallback
    if b"\0" in head:
        for encoding in ("utf-16-le", "utf-16-be"):
            text = head[:_SAMPLE_BYTES].decode(encoding, "replace")
            familiar = sum(character.isascii() or character in _common_chinese() for character in text)
            if "\n" in text and "".join(text.split()).isprintable() and familiar > 0.9 * len(text):
                return encoding
    return ""


def _non_ascii(sample: bytes, encoding: str) -> str:
    return _ASCII.sub("", sample.decode(encoding, "replace"))


def _is_mostly_utf8(sample: bytes) -> bool:
    """True for damaged UTF-8 too, which must be reported instead of being read as something else."""
    invalid = len(sample) - len(sample.decode("utf-8", "ignore").encode())
    if not invalid:
        return True
    # Two-byte UTF-8 sequences occur in GBK by chance; a clean run of several characters hardly does.
    valid = _non_ascii(sample, "utf-8")
    return "\ufffd" not in valid[:8] or len(valid.replace("\ufffd", "").encode()) >= 4 * invalid


@cache
def _common_chinese() -> frozenset[str]:
    """Punctuation and the frequently used characters of GB 2312 and Big5."""
    ranges = (("gbk", 0xA1A1, 0xA3FE, 0xA1), ("gbk", 0xB0A1, 0xD7F9, 0xA1), ("big5", 0xA440, 0xC67E, 0x40))
    return frozenset(
        code.to_bytes(2).decode(encoding, "ignore")
        for encoding, first, last, lowest_trail in ranges
        for code in range(first, last + 1)
        if code & 0xFF >= lowest_trail
    )


def _share(text: str, characters: frozenset[str]) -> float:
    return sum(character in characters for character in text) / max(len(text), 1)


def _legacy_encoding(sample: bytes) -> str:
    runs = _HIGH_BYTES.findall(sample)
    if sum(map(len, runs)) >= 1.5 * len(runs) and not _is_korean_or_japanese(sample):
        scores = {name: _share(_non_ascii(sample, name), _common_chinese()) for name in ("gb18030", "cp950")}
        if max(scores.values()) >= 0.85:
            return max(scores, key=scores.__getitem__)
    return "cp1252" if _is_western(sample) else ""


def _is_korean_or_japanese(sample: bytes) -> bool:
    """In the EUC encodings, Hangul and kana have the same codes as common Chinese characters."""
    korean, japanese = _non_ascii(sample, "euc_kr"), _non_ascii(sample, "euc_jp")
    if len(set(korean)) >= 10 and sum("가" <= character <= "힣" for character in korean) > 0.95 * len(korean):
        return True
    kana = [character for character in japanese if "ぁ" <= character <= "ヶ"]
    return len(set(kana)) >= 5 and len(kana) > 0.2 * len(japanese) > 10 * japanese.count("\ufffd")


def _is_western(sample: bytes) -> bool:
    """Everyday accented letters, in words that also have plain ones."""
    text = sample.decode("cp1252", "replace")
    words = [word for word in re.findall(r"[^\W\d_]+", text) if not word.isascii()]
    return (
        len(sample.decode("utf-8", "ignore").encode()) - len(sample.decode("ascii", "ignore"))
        <= len(words) // 20
        and _share(_ASCII.sub("", _HUNGARIAN.sub("\ufffd", text)), _WESTERN) > 0.97
        and 2 * sum(bool(_ASCII.search(word)) or word in {"à", "è", "é", "È"} for word in words) >= len(words)
    )


def _windows_euro(error: UnicodeError) -> tuple[str, int]:
    """Windows' GBK has a euro sign that Python's codecs lack."""
    if (
        isinstance(error, UnicodeDecodeError)
        and error.object[error.start] == 0x80
        and error.encoding[:2] == "gb"
    ):
        return "€", error.start + 1
    raise error


codecs.register_error(_STRICT, _windows_euro)
