"""Strict, streaming text decoding: UTF-8, or what a byte order mark or `--encoding` says."""

import codecs
from collections.abc import Iterator
from typing import IO

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError

_BLOCK_BYTES = 1 << 18
_BOMS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), "utf-8-sig"),
)
_STRICT = "ciuic-strict"


def encoding_of(head: bytes, named: str) -> str:
    """The encoding of a file that begins like this. `named`: by `--encoding`."""
    marked = (encoding for marks, encoding in _BOMS if head.startswith(marks))
    return next(marked, codecs.lookup(named or "utf-8").name)


class TextDecoder:
    """Iterates over a byte stream as blocks of text. `named`: the encoding of files without a byte order mark."""

    def __init__(self, stream: IO[bytes], name: str, named: str = "") -> None:
        self._stream, self._name, self._named = stream, name, named
        self._line = 1
        self.encoding = ""

    def __iter__(self) -> Iterator[str]:
        block = self._stream.read(_BLOCK_BYTES)
        self.encoding = encoding_of(block, self._named)
        decoder = codecs.getincrementaldecoder(self.encoding)(_STRICT)
        unconfirmed = not self.encoding.startswith("utf")
        try:
            while block:
                if unconfirmed and not block.isascii():
                    block, unconfirmed = block + self._stream.read(_BLOCK_BYTES), False
                    self._refuse_utf8(block)
                yield self._checked(decoder.decode(block))
                block = self._stream.read(_BLOCK_BYTES)
            if rest := decoder.decode(b"", final=True):
                yield rest
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                before = error.object[: error.start].decode(self.encoding, "replace")
                self._checked(before)
            raise PrepareError(
                Message("prepare.invalid_encoding", name=self._name, line=self._line, encoding=self.encoding)
            ) from error

    def _refuse_utf8(self, block: bytes) -> None:
        """Most legacy encodings accept UTF-8 too, and turn it into other characters."""
        try:
            text = codecs.getincrementaldecoder("utf-8")().decode(block, final=len(block) <= _BLOCK_BYTES)
        except UnicodeDecodeError:
            return
        if not text.isascii():
            line = self._line + next(n for n, part in enumerate(text.split("\n")) if not part.isascii())
            raise PrepareError(Message("prepare.is_utf8", name=self._name, line=line, encoding=self._named))

    def _checked(self, text: str) -> str:
        if (position := text.find("\0")) >= 0:
            line = self._line + text.count("\n", 0, position)
            raise PrepareError(Message("prepare.binary", name=self._name, line=line))
        self._line += text.count("\n")
        return text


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
