"""Chooses the tokenizer of a preparation: published, from prepared data, plain bytes, or newly trained."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from ciuic.config.sections.data import INDEX, TOKENIZER, data_problem
from ciuic.system import files
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.preparation.plan import Plan, Position, Progress
from ciuic.trainer.data.preparation.published import SETTINGS, PublishedTokenizer, load_published
from ciuic.trainer.data.preparation.settings import Options, Recipe
from ciuic.trainer.data.tokenizer import BpeTokenizer, ByteTokenizer

_TRAINING_BYTES = 64 << 20  # BPE training holds every distinct word in memory
_NON_ASCII_COST = 12


def resolve_tokenizer(recipe: Recipe, options: Options) -> tuple[Recipe, PublishedTokenizer | None]:
    """The effective recipe, and the published tokenizer if the options name one."""
    if not options.tokenizer:
        return recipe, None
    path = Path(options.tokenizer)
    folder = path.parent if path.name == TOKENIZER else path
    customized = options.chat_template or options.eos_token
    if (folder / INDEX).is_file() and not (folder / SETTINGS).is_file() and not customized:
        if problem := data_problem(folder):
            raise PrepareError(problem)
        return replace(
            recipe, vocab_size=0, tokenizer=(files.read_bytes(folder / TOKENIZER) or b"").decode()
        ), None
    return replace(recipe, vocab_size=0, tokenizer=""), load_published(options)


def own_tokenizer(
    recipe: Recipe, plan: Plan, folder: Path, progress: Progress
) -> ByteTokenizer | BpeTokenizer:
    """The recipe's tokenizer. One that an interrupted run left in `folder` is not trained again."""
    if content := recipe.tokenizer or (files.read_bytes(folder / TOKENIZER) or b"").decode():
        return BpeTokenizer(content)
    if not recipe.vocab_size:
        return ByteTokenizer()
    return BpeTokenizer.train(_training_sample(plan, progress), vocab_size=recipe.vocab_size)


def _cost(text: bytes) -> int:
    """In scripts without spaces nearly every "word" is distinct, so their bytes count more."""
    return len(text) + _NON_ASCII_COST * (len(text) - len(text.decode("ascii", "ignore")))


def _training_sample(plan: Plan, progress: Progress) -> Iterator[str]:
    """The training split, evenly thinned out if it is large."""
    sample: list[bytes] = []
    size, stride = 0, 1
    texts = (
        (record.value, end)
        for record, end in plan.records(Position(file=plan.validation_files))
        if isinstance(record.value, str) and record.value
    )
    for number, (text, end) in enumerate(texts):
        if number % stride or (held := plan.holds_out(number)) == 1:
            continue
        progress("prepare.stage_training", end.done + plan.reader.position, plan.size)
        sample.append(text[int(held * len(text)) :][: 1 << 20].encode(errors="replace"))
        size += _cost(sample[-1])
        if size > _TRAINING_BYTES:
            sample, stride = sample[::2], stride * 2
            size = sum(map(_cost, sample))
    return map(bytes.decode, sample)
