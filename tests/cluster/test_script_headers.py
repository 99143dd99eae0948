"""The real sbatch reads a header as ciuic does, and reads the same from the directives that ciuic writes."""

import re
import subprocess

import pytest

from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.options import parse, values
from tests.cluster.slurm_cluster import Cluster, slurm_version
from tests.slurm.sbatch import spellings

pytestmark = pytest.mark.slow

ODD = ("-J a#b", "-J a '' -N2", "-J 'a\\'b'", "-Ja'b c'\"d\"", "-J\n#SBATCH next", "-J a\\")


def by_sbatch(cluster: Cluster, text: str) -> dict[str, str]:
    done = subprocess.run(
        ["sbatch", "--verbose", "--test-only"],
        input=text,
        env=cluster.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    found = dict(re.findall(r"(?m)^sbatch: ([a-z-]+) +: (.*)$", done.stderr))
    assert found.pop("verbose", None), done.stderr
    return {name: "" if value == "set" else value for name, value in found.items() if name != "test-only"}


def test_headers_mean_the_same_to_sbatch(cluster: Cluster) -> None:
    scripts = [spellings.header(seed)[0] for seed in range(150)]
    odd = (*ODD, "-J a\\ -N2") if slurm_version() >= (24, 11) else ODD
    for text in (*scripts, *(f"#!/bin/sh\n#SBATCH {line}\n" for line in odd)):
        options, theirs = parse(header.directive_words(text)), by_sbatch(cluster, text)
        # sbatch shows these after it has fitted them to each other.
        ours = {name: value for name, value in values(options).items() if name not in {"nodes", "ntasks"}}
        assert theirs.items() >= ours.items(), text
        assert by_sbatch(cluster, "\n".join(["#!/bin/sh", *map(header.directive, options), ""])) == theirs, (
            text
        )
