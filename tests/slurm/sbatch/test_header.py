"""Reading and writing directives. tests/cluster/test_script_headers.py checks the same headers against sbatch."""

import codecs

import pytest

from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.options import Option, effective, parse, takes_value, values
from tests.slurm.sbatch import spellings


def read(text: str) -> list[Option]:
    return parse(header.directive_words(text))


def test_every_spelling_has_its_meaning_and_survives_being_written() -> None:
    for seed in range(500):
        text, meaning = spellings.header(seed)
        assert values(read(text)) == meaning, text
        assert read("\n".join(map(header.directive, read(text)))) == read(text), text


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("-OHN2", ["--overcommit", "--hold", "--nodes=2"]),
        ("--tasks-per-node 8 --exclusive=user", ["--ntasks-per-node=8", "--exclusive=user"]),
        ("--time 5 --time-m=1", ["--time=5", "--time-min=1"]),
        ("--nice --mem 0", ["--nice", "--mem=0"]),
        ("--site-flag --site-value 3 --site-other=4", ["--site-flag", "--site-value=3", "--site-other=4"]),
        ("--n=2", ["--n=2"]),
        ("--output=", ["--output="]),
    ],
)
def test_forms_of_getopt(line: str, options: list[str]) -> None:
    assert list(map(str, read(f"#SBATCH {line}"))) == options


def test_variables_override_the_header_and_the_command_line_overrides_both() -> None:
    environment = {
        "SBATCH_PARTITION": "variable",
        "SBATCH_TIMELIMIT": "7",
        "SBATCH_MEM_PER_CPU": "1G",
        "SBATCH_OVERCOMMIT": "0",
        "SBATCH_EXCLUSIVE": "",
    }
    found = effective(read("#SBATCH -p header -t 1 --mem=4G -A lab"), environment, parse(["-p", "line"]))
    assert values(found) == {"partition": "line", "time": "7", "mem": "4G", "account": "lab", "exclusive": ""}


def test_which_words_take_the_next_one() -> None:
    assert all(map(takes_value, ["-p", "--time", "--part", "-Op"]))
    assert not any(map(takes_value, ["-pgpu", "--time=5", "--exclusive", "-k", "job.sh", "--"]))


@pytest.mark.parametrize(
    "data",
    [
        b"#!/bin/bash -l\r\n#SBATCH -N2\r\n",
        codecs.BOM_UTF8 + b"#!/bin/bash -l\n#SBATCH -N2\n",
        "#!/bin/bash -l\r\n#SBATCH -N2\r\n".encode("utf-16"),
    ],
)
def test_files_saved_on_windows(data: bytes) -> None:
    text = header.decode(data)
    assert (header.interpreter(text), read(text)) == (["/bin/bash", "-l"], [Option("nodes", "2")])


def test_a_script_in_another_encoding_keeps_its_bytes() -> None:
    data = "#!/bin/sh\necho 训练\n".encode("gbk")
    assert header.encode(header.decode(data)) == data
