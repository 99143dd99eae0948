"""Speed and memory of `prepare-data`, beside bare `encode_batch_fast` and `datasets.map` on the same cores.

    python -P benchmarks/prepare_data.py [--mb 100] [--large-mb 1000] [--tokenizer MODEL] [--no-write]

`prepare-data` and `datasets` are timed as whole commands. The bare peer is timed in its encoding calls only: no
start-up, reading or writing. All must produce the same number of tokens. Memory is the peak proportional set size of
a command and its children. The large input is prepared as plain bytes, unless --tokenize-large (ten minutes more).
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.document import put

CORES = len(os.sched_getaffinity(0))
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{% if m.role == 'assistant' %}{% generation %}{{ m.content + eos_token }}"
    "{% endgeneration %}{% else %}{{ m.content + eos_token }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


@dataclass
class Result:
    seconds: float
    peak_mb: float
    tokens: int


def passages():
    from ciuic.trainer.data.ingest.discovery import Inventory, standard_library
    from ciuic.trainer.data.ingest.records import Reader
    from ciuic.trainer.data.preparation.plan import Plan
    from ciuic.trainer.data.preparation.settings import Recipe

    reader = Reader()
    plan = Plan(Inventory([standard_library()], reader).files, reader, Recipe(cap_bytes=20_000_000))
    text = "".join(record.value for record, _ in plan.records())
    return [text[start : start + 3000] for start in range(0, len(text) - 3000, 3000)]


def write_corpus(path, records, megabytes):
    with path.open("wb") as file:
        for line in cycle(json.dumps(record).encode() + b"\n" for record in records):
            if file.tell() >= megabytes * 1e6:
                break
            file.write(line)
    return path


def conversation(text):
    parts = (text[:300], text[300:1500], text[1500:1800], text[1800:])
    return {
        "messages": [
            {"role": role, "content": part} for role, part in zip(cycle(("user", "assistant")), parts)
        ]
    }


def bare_peer(source, model):
    from tokenizers import Tokenizer

    tokenizer, seconds, tokens = Tokenizer.from_file(f"{model}/tokenizer.json"), 0.0, 0
    with open(source, "rb") as file:
        while texts := [json.loads(line)["text"] for line in islice(file, 1000)]:
            start = time.perf_counter()
            encodings = tokenizer.encode_batch_fast(texts)
            seconds += time.perf_counter() - start
            tokens += sum(map(len, encodings)) + len(texts)
    return {"seconds": seconds, "tokens": tokens}


def datasets_peer(source, model):
    from datasets import Dataset
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)

    def encode(batch):
        if "text" in batch:
            out = tokenizer(
                [text + tokenizer.eos_token for text in batch["text"]], return_attention_mask=False
            )
        else:
            out = tokenizer.apply_chat_template(
                batch["messages"], chat_template=TEMPLATE, return_assistant_tokens_mask=True
            )
            del out["attention_mask"]
        return {**out, "length": list(map(len, out["input_ids"]))}

    data = Dataset.from_json(source, cache_dir=f"{source}.cache")
    data = data.map(encode, batched=True, num_proc=CORES, remove_columns=data.column_names)
    return {"tokens": sum(data.data["length"].to_pylist())}


def measure(*arguments):
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        start, peak = time.perf_counter(), 0
        process = subprocess.Popen([sys.executable, "-P", *map(str, arguments)], stdout=output, stderr=errors)
        while process.poll() is None:
            with suppress(psutil.Error, subprocess.TimeoutExpired):
                parent = psutil.Process(process.pid)
                peak = max(
                    peak,
                    sum(each.memory_full_info().pss for each in (parent, *parent.children(recursive=True))),
                )
                process.wait(0.5)
        seconds = time.perf_counter() - start
        output.seek(0)
        errors.seek(0)
        if process.returncode:
            raise SystemExit(errors.read().decode())
        facts = json.load(output)
    return Result(facts.get("seconds", seconds), peak / 1e6, facts.get("summary", facts)["tokens"])


def ours(source, *options):
    target = source.with_suffix("")
    shutil.rmtree(target, ignore_errors=True)
    return measure("-m", "ciuic", "trainer", "prepare-data", target, "--source", source, "--json", *options)


def speed_rows(label, source, options, peers):
    """The peers load the tokenizer that our run stored."""
    own, megabytes = ours(source, *options), source.stat().st_size / 1e6
    results = {name: measure(__file__, "--peer", name, source, source.with_suffix("")) for name in peers}
    for name, result in {"prepare-data": own, **results}.items():
        if result.tokens != own.tokens:
            raise SystemExit(f"{name} made {result.tokens} tokens, prepare-data {own.tokens}")
        ratio = "" if result is own else f"{result.seconds / own.seconds:.2f}×"
        yield row(label, megabytes, name, result, ratio)


def row(label, megabytes, name, result, ratio=""):
    return f"| {label}, {megabytes:,.0f} MB | `{name}` | {megabytes / result.seconds:.1f} | {ratio} | {result.peak_mb:.0f} |"


def table(folder, arguments):
    from ciuic.trainer.data.tokenizer import BpeTokenizer

    texts, model = passages(), arguments.tokenizer or folder / "bpe.json"
    if not arguments.tokenizer:
        model.write_bytes(BpeTokenizer.train(texts[::3], vocab_size=32_000).file_content().encode())
    template = folder / "unmarked.jinja"  # as published templates are; only the peer needs the markers
    template.write_text(TEMPLATE.replace("{% generation %}", "").replace("{% endgeneration %}", ""))
    records, options = [{"text": text} for text in texts], ("--tokenizer", model)
    yield f"{CORES} cores, JSONL from Python's standard library, {arguments.tokenizer or 'a BPE of 32,000 tokens'}.\n"
    yield "| input | tool | MB/s | our speed relative to it | peak memory, MB |\n|---|---|---|---|---|"
    yield from speed_rows("text", write_corpus(folder / "text.jsonl", records, arguments.mb), options, PEERS)
    chats = write_corpus(folder / "chats.jsonl", map(conversation, texts), arguments.mb / 4)
    yield from speed_rows("conversations", chats, (*options, "--chat-template", template), ["datasets.map"])
    if arguments.tokenize_large:
        large = write_corpus(folder / "text.jsonl", records, arguments.large_mb)
        yield from speed_rows("text", large, options, [])
        return
    for size in (arguments.mb, arguments.large_mb):
        result = ours(write_corpus(folder / "text.jsonl", records, size), "--vocab", 0)
        yield row("text as bytes", size, "prepare-data", result)


PEERS = {"encode_batch_fast": bare_peer, "datasets.map": datasets_peer}


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mb", type=float, default=100, help="input size for speed")
    parser.add_argument("--large-mb", type=float, default=1000, help="input size for memory")
    parser.add_argument(
        "--tokenize-large", action="store_true", help="use the tokenizer for the large input too"
    )
    parser.add_argument("--tokenizer", default="", help="hub name or folder; by default one is trained")
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    parser.add_argument("--peer", nargs=3, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.peer:
        print(json.dumps(PEERS[arguments.peer[0]](*arguments.peer[1:])))
        return
    lines = []
    with tempfile.TemporaryDirectory() as folder:
        for line in table(Path(folder), arguments):
            print(line, flush=True)
            lines.append(line)
    if not arguments.no_write:
        text = "\n".join(lines)
        put("prepare_data", text)


if __name__ == "__main__":
    main()
