"""Every source format gives the text that was put in, or an error that names the place."""

import bz2
import csv
import gzip
import io
import json
import lzma
import struct
import tarfile
import zipfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import ipc, parquet

from ciuic.trainer.data.ingest.json_records import JsonRecords
from tests.trainer.data.preparation.support import invoke, jsonl, prepared, refused, texts, tokens, write
from tests.trainer.tiny_published import tokenizer_folder

TEXTS = ["今天的天气很好，我们去公园散步。", 'a "quoted", line;\nand\ta second', "007"]
RECORDS = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]


def as_csv(delimiter):
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([("id", "Text"), *enumerate(TEXTS)])
    return out.getvalue()


def as_table(writer):
    out, table = io.BytesIO(), pa.Table.from_pylist(RECORDS)
    with writer(out, table.schema) as opened:
        opened.write_table(table)
    return out.getvalue()


def as_zip(content):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        archive.writestr(zipfile.ZipInfo("inner/a.jsonl"), content)
    return out.getvalue()


def as_tar(*contents):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for number, content in enumerate(contents):
            entry = tarfile.TarInfo(f"./inner/{number}.jsonl")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


LINES = jsonl(RECORDS).encode()
ZSTD = b"".join(pa.compress(part, "zstd", asbytes=True) for part in (LINES[:30], LINES[30:]))
FORMS = {
    "a.jsonl": LINES,
    "lines.json": LINES,
    "lines.TXT": LINES,
    "array.json": json.dumps(RECORDS, indent=2),
    "strings.json": json.dumps(TEXTS),
    "wrapped.json": json.dumps({"version": 1, "data": RECORDS}),
    "windows.jsonl": jsonl(RECORDS, ensure_ascii=False).replace("\n", "\r\n\r\n").encode("utf-16"),
    "excel.csv": ("sep=;\n" + as_csv(";") + ";\n").encode("utf-8-sig"),
    "bom.csv": as_csv(",").encode("utf-8-sig"),
    "spaced.csv": as_csv("|").replace("|", ", "),
    "a.tsv": as_csv("\t"),
    "a.parquet": as_table(parquet.ParquetWriter),
    "a.parquet.gz": gzip.compress(as_table(parquet.ParquetWriter)),
    "a.feather": as_table(ipc.new_file),
    "a.arrow": as_table(ipc.new_stream),
    "a.gz": gzip.compress(LINES),
    "a.jsonl.bz2": bz2.compress(LINES),
    "a.jsonl.xz": lzma.compress(LINES),
    "a.jsonl.zst": ZSTD,
    "a.jsonl.lz4": pa.compress(LINES, "lz4", asbytes=True),
    "a.zip": as_zip(LINES),
    "a.tar": as_tar(*LINES.splitlines()),
    "a.tgz": gzip.compress(as_tar(gzip.compress(LINES))),
    "a.tar.zst": pa.compress(as_tar(LINES), "zstd", asbytes=True),
    "columns.json": json.dumps({"id": dict(enumerate(range(3))), "text": dict(enumerate(TEXTS))}),
    "index.json": json.dumps(dict(enumerate(RECORDS))),
    "split.json": json.dumps({"columns": ["id", "text"], "index": [0, 1, 2], "data": list(enumerate(TEXTS))}),
    "lists.json": json.dumps({"text": TEXTS}),
    "comma.txt": as_csv(","),
    "joined.csv": "\ufeff" + as_csv(",") + "\ufeffid,Text\r\n\x1a",
}


@pytest.mark.parametrize("name", FORMS)
def test_formats(tmp_path, name):
    write(tmp_path / "in" / name, FORMS[name])
    prepared(tmp_path / "out", tmp_path / "in")
    assert texts(tmp_path / "out") == TEXTS


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("gbk", "你好"),
        ("gb18030", TEXTS[0] + "😀"),
        ("big5", "今天的天氣很好，我們去公園散步。"),
        ("cp1252", "Un café très “spécial” für 5 €"),
        ("cp1252", "café"),
        ("cp1251", "Я и ты"),
        ("shift_jis", "今日はとてもいい天気ですね。"),
        ("utf-16-le", "one\n" + TEXTS[0]),
        ("utf-16-be", "one\n" + TEXTS[0]),
        pytest.param("gbk", "ascii\n" * 50_000 + TEXTS[0], id="late"),
    ],
)
def test_other_encodings_must_be_named(tmp_path, encoding, text):
    source = write(tmp_path / "a.txt", text.encode(encoding))
    error, line = refused(tmp_path / "out", source), 1 + text.count("ascii\n")
    assert (f"{source}:{line}: " in error, "--encoding" in error) == (True, True)
    assert list(prepared(tmp_path / "out", source, "--encoding", encoding)["encodings"]) == [str(source)]
    assert "".join(texts(tmp_path / "out")) == text


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_byte_order_mark_decides(tmp_path, encoding):
    prepared(tmp_path / "out", write(tmp_path / "a.txt", TEXTS[0].encode(encoding)), "--encoding", "gbk")
    assert texts(tmp_path / "out") == TEXTS[:1]


@pytest.mark.parametrize(("encoding", "lines"), [("gb18030", 1), ("cp1252", 50_000)])
def test_utf8_is_not_read_in_another_encoding(tmp_path, encoding, lines):
    write(tmp_path / "in/a.txt", "café".encode(encoding))
    source = write(tmp_path / "in/b.txt", "ascii\n" * lines + "café")
    error = refused(tmp_path / "out", source.parent, "--encoding", encoding)
    assert f"{source}:{lines + 1}: the file is valid UTF-8, and --encoding {encoding}" in error


def test_the_euro_sign_of_windows_gbk(tmp_path):
    prepared(
        tmp_path / "out", write(tmp_path / "a.txt", TEXTS[0].encode("gbk") + b"5\x80"), "--encoding", "gbk"
    )
    assert texts(tmp_path / "out") == [TEXTS[0] + "5€"]


BROKEN = {
    "syntax.jsonl": (LINES + b'{"text": "x"\n' + LINES, ":4: invalid JSON"),
    "cut.json": (json.dumps(RECORDS)[:-1], ":1: invalid JSON"),
    "deep.json": ("[" * 100_000, ":1: invalid JSON"),
    "field.jsonl": (LINES + b'{"other": "x"}', ":4: no text or conversation among the fields ['other']"),
    "type.jsonl": (LINES + b'{"text": [1]}', ":4: text must be text"),
    "surrogate.jsonl": (LINES + rb'{"text": "\ud83d"}', ":4: the text has an unpaired"),
    "mixed.jsonl": (LINES + b'{"prompt": "a", "completion": "b"}', ":4: text and conversations are mixed"),
    "damaged.txt": (f"{TEXTS[0]}\n".encode() * 9000 + b"\xff\n", ":9001: not valid utf-8"),
    "mixed.txt": (f"{TEXTS[0]}\n".encode() + TEXTS[0].encode("gbk") * 50, ":2: not valid utf-8"),
    "binary.txt": (bytes(range(256)), ":1: binary data"),
    "ragged.csv": ('id,text\n1,"a\nb"\n2,c,d\n', ":4: 3 cells"),
    "quote.csv": ('id,text\n1,"a\n2,b\n', ":2: invalid CSV"),
    "cut.jsonl.gz": (gzip.compress(LINES)[:-12], ": the file is damaged"),
    "cut.jsonl.zst": (ZSTD[:-5], ": the file is damaged"),
    "cut.tar": (as_tar(LINES, LINES)[:1100], ": the file is damaged"),
    "first.txt": (b'{"text": "x" y}\n' + LINES, ":1: invalid JSON"),
    "cut.parquet": (FORMS["a.parquet"][:-9], ": the file is damaged"),
    "lfs.parquet": ("version https://git-lfs.example/spec\n", ": this is a Git LFS pointer"),
    "sheet.xlsx": (as_zip(b""), ": unsupported file type"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_errors_name_the_file_and_line(tmp_path, name):
    content, message = BROKEN[name]
    assert name + message in refused(tmp_path / "out", write(tmp_path / name, content))


def test_json_survives_any_block_boundary():
    records = [*RECORDS, {"text": "😀\\" * 9, "flags": [True, None, -1.5e-7]}]
    for text in (jsonl(records), json.dumps(records, indent=1)):
        whole = list(JsonRecords([text], "a"))
        assert [record for _, record in whole] == records
        for cut in range(len(text)):
            assert list(JsonRecords([text[:cut], text[cut:]], "a")) == whole


def test_a_dataset_folder_reports_what_it_skips(tmp_path):
    others = {
        "README.md": "x",
        "load.py": "x",
        "info.json": "{}",
        "a.png": "x",
        "._a.jsonl": "\0",
        "empty.jsonl": "",
    }
    for name, content in {"a.jsonl": LINES + b'{"text": null}', **others}.items():
        write(tmp_path / "in" / name, content)
    index = prepared(tmp_path / "out", tmp_path / "in")
    assert texts(tmp_path / "out") == TEXTS
    assert {Path(file["path"]).name for file in index["summary"]["skipped_files"]} == set(others)
    assert index["summary"]["unused_fields"] == ["id"]
    assert index["notes"] == {"empty": {"count": 1, "first": f"{tmp_path}/in/a.jsonl:4"}}
    assert "a.png：不支持的文件类型" in invoke(tmp_path / "out", tmp_path / "in", "--lang", "zh").stdout
    write(tmp_path / "in/b.json", '[{"x": 1}, {"x": 2}]')
    assert "b.json:1: no text" in refused(tmp_path / "again", tmp_path / "in")


def test_only_the_training_split_of_a_data_set_is_read(tmp_path):
    names = ("train/a.jsonl", "test/a.jsonl", "train/validation-0.jsonl", "contest.jsonl", "md5sum.txt")
    for name in names:
        write(tmp_path / "in" / name, jsonl([{"text": name}]) if name.endswith("l") else "0123 a.jsonl")
    write(tmp_path / "in/contest.jsonl.gz", gzip.compress((tmp_path / "in/contest.jsonl").read_bytes()))
    assert len(prepared(tmp_path / "a", tmp_path / "in")["summary"]["skipped_files"]) == 4
    assert texts(tmp_path / "a") == ["contest.jsonl", "train/a.jsonl"]
    index = prepared(tmp_path / "b", tmp_path / "in", "--source", tmp_path / "in/test")
    assert (len(texts(tmp_path / "b")), len(index["summary"]["skipped_files"])) == (3, 3)
    prepared(tmp_path / "c", tmp_path / "in/*/*.jsonl")
    assert len(texts(tmp_path / "c")) == 3


def test_json_in_source_code_stays_text(tmp_path):
    write(tmp_path / "in/a.js", "let answer = 42;\n")
    write(tmp_path / "in/package.json", '{"v": 1}')
    prepared(tmp_path / "out", tmp_path / "in")
    assert texts(tmp_path / "out") == ["let answer = 42;\n", '{"v": 1}']


def test_patterns_and_nested_fields(tmp_path):
    for name in ("x/part-1", "x/y/part-2", "x/other"):
        write(tmp_path / f"{name}.jsonl", jsonl([{"text": "no", "page": {"html": name}}]))
    prepared(tmp_path / "out", tmp_path / "**/part-*.jsonl", "--text-field", "page.html")
    assert texts(tmp_path / "out") == ["x/part-1", "x/y/part-2"]


@pytest.mark.parametrize(
    ("code", "dtype", "name"), [(8, "<u2", "web"), (4, "<i4", "web.idx"), (8, "<u2", ""), (8, "<u2", "w*b")]
)
def test_megatron_tokens_are_imported_unchanged(tmp_path, code, dtype, name):
    ids, width = np.array([5, 6, 7, 2, 280, 9], dtype), np.dtype(dtype).itemsize
    data = write(tmp_path / "in/web.bin", ids.tobytes())
    arrays = struct.pack("<3i3q3q", 1, 3, 2, 0, width, 4 * width, 0, 2, 3)  # three sentences, two documents
    write(tmp_path / "in/web.idx", b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, code, 3, 3) + arrays)
    source, option = tmp_path / "in" / name, ("--tokenizer", tokenizer_folder(tmp_path / "model"))
    assert "--tokenizer" in refused(tmp_path / "out", source)
    index = prepared(tmp_path / "out", source, *option, "--validation", 0.1)
    assert (tokens(tmp_path / "out"), tokens(tmp_path / "out", "validation")) == ([5, 6, 7, 2], [280, 9])
    assert index["notes"]["no_end_token"]["count"] == 1
    text = write(tmp_path / "a.txt", "hello")
    assert "--tokenizer" in refused(tmp_path / "held", text, "--validation-source", source)
    prepared(tmp_path / "held", text, *option, "--validation-source", source)
    assert tokens(tmp_path / "held", "validation") == ids.tolist()
    write(data, (ids * 10).tobytes())
    assert "web.bin:2: token id 2800" in refused(tmp_path / "bad", source, *option)
    write(data, ids[:-1].tobytes())
    assert "does not match" in refused(tmp_path / "bad", source, *option)
