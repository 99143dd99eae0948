"""Tokenizers that need no download: plain bytes, or a byte-level BPE trained on the corpus itself."""

from collections.abc import Iterable

BYTES_END = 256  # end of a document in the byte vocabulary
END_TOKEN = "<|end|>"  # noqa: S105 - closes a document, opens nothing


class ByteTokenizer:
    """One token per UTF-8 byte."""

    kind = "bytes"
    vocab_size = 257
    end = BYTES_END

    def file_content(self) -> str:
        """Nothing to store."""
        return ""


class LibraryTokenizer:
    """Any tokenizer.json; `library` is the object of the tokenizers package."""

    kind: str
    vocab_size: int
    end: int

    def __init__(self, content: str) -> None:
        from tokenizers import Tokenizer as Library

        self.library = Library.from_str(content)

    def encode(self, text: str) -> list[int]:
        """Token numbers of the text."""
        numbers: list[int] = self.library.encode(text).ids
        return numbers

    def cache_words(self, count: int) -> None:
        """Keep the tokens of this many distinct words. Only speed depends on it, and WordPiece has no cache."""
        if resize := getattr(self.library.model, "_resize_cache", None):
            resize(count)

    def file_content(self) -> str:
        """tokenizer.json, as transformers and the tokenizers package read it."""
        content: str = self.library.to_str(pretty=True)
        return content


class BpeTokenizer(LibraryTokenizer):
    """Byte-level BPE in the format of the tokenizers package (tokenizer.json)."""

    kind = "bpe"

    def __init__(self, content: str) -> None:
        super().__init__(content)
        self.vocab_size: int = self.library.get_vocab_size()
        end = self.library.token_to_id(END_TOKEN)
        if end is None:
            raise ValueError(f"the tokenizer has no {END_TOKEN}")
        self.end: int = end

    @classmethod
    def train(cls, texts: Iterable[str], *, vocab_size: int) -> "BpeTokenizer":
        """Learn the merges from these texts. The same texts give the same tokenizer."""
        from tokenizers import Tokenizer as Library
        from tokenizers import decoders, models, pre_tokenizers, trainers

        library = Library(models.BPE())
        library.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        library.decoder = decoders.ByteLevel()
        trainer = trainers.BpeTrainer(
            vocab_size=vocab_size,
            special_tokens=[END_TOKEN],
            initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
            show_progress=False,
        )
        library.train_from_iterator(texts, trainer)
        return cls(library.to_str())
