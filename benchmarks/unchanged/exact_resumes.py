"""Published programs are killed between two saves. Each must end with the weights of a run without ciuic.

    python -P benchmarks/unchanged/exact_resumes.py --cache build/programs   # rewrites the table in docs/benchmarks.md

They run in environments without ciuic, with its default snapshot settings. Exits with 1 if the weights differ or the
recovery alert does not say "verified".
"""

import argparse
import contextlib
import filecmp
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # benchmarks/ is not installed

from benchmarks.document import put
from benchmarks.unchanged import environments
from ciuic.formats.journal.events import AlertQueued, GenerationResumed
from tests.harness.harness import Harness
from tests.ports import free_port

STEPS, SAVE, KILL = 32, 12, 19
_TRAINER = (
    f"--output_dir out --max_steps {STEPS} --save_steps {SAVE} --logging_steps 1 --learning_rate 1e-3 --bf16 false "
    "--report_to none --gradient_checkpointing false --gradient_accumulation_steps 1 --per_device_train_batch_size 4"
)
_FACTORY = (
    f"llamafactory-cli train {_TRAINER} --use_cpu true --do_train true --dataset_dir other --template default"
)
_SWIFT = (
    f"swift sft {_TRAINER} --model model --model_type llama --template chatml --torch_dtype float32 --fp16 false "
    "--dataset data/train.jsonl --check_model false --ddp_backend gloo --optim adamw_torch --save_only_model true"
)
_GRPO = "--use_cpu true --num_iterations 4 --num_generations 4 --max_completion_length 6"
# The title, the environment and the command.
CASES = {
    "sft": (
        "LLaMA-Factory `sft`, LoRA, SmolLM2-135M-Instruct",
        "factory",
        f"{_FACTORY} --stage sft --dataset pairs --model_name_or_path {{cache}}/smollm2",
    ),
    "rm": (
        "LLaMA-Factory `rm`, LoRA",
        "factory",
        f"{_FACTORY} --stage rm --dataset ranked --model_name_or_path model",
    ),
    "grpo": (
        "TRL GRPO, `num_iterations=4`",
        "main",
        f"python train_grpo.py {_TRAINER} {_GRPO}",
    ),
    "sentences": (
        "sentence-transformers, all-MiniLM-L6-v2",
        "main",
        f"python train_sentences.py {_TRAINER} --use_cpu true --batch_sampler no_duplicates --model {{cache}}/minilm",
    ),
    "swift": (
        "ms-swift `sft`, LoRA, ZeRO 2, `save_only_model`",
        "swift",
        f"env NPROC_PER_NODE=1 DS_ACCELERATOR=cpu {_SWIFT} --tuner_type lora --deepspeed zero2",
    ),
}


def convert_model(cache: Path) -> None:
    """To 32 bits, since most CPUs emulate bfloat16 very slowly."""
    program = (
        "import sys, transformers as t; name, folder = sys.argv[1:]; "
        "t.AutoTokenizer.from_pretrained(name).save_pretrained(folder); "
        "t.AutoModelForCausalLM.from_pretrained(name, dtype='float32').save_pretrained(folder)"
    )
    if not (cache / "smollm2/model.safetensors").exists():
        python = environments.virtual_environment(cache, "factory") / "bin/python"
        subprocess.run(
            [python, "-c", program, "HuggingFaceTB/SmolLM2-135M-Instruct", cache / "smollm2"], check=True
        )


def download_encoder(cache: Path) -> None:
    """The trials reach no hub."""
    program = "import sys, sentence_transformers as s; s.SentenceTransformer(sys.argv[1]).save(sys.argv[2])"
    if not (cache / "minilm/model.safetensors").exists():
        python = environments.virtual_environment(cache, "main") / "bin/python"
        subprocess.run(
            [python, "-c", program, "sentence-transformers/all-MiniLM-L6-v2", cache / "minilm"], check=True
        )


def prepare(cache: Path, environment: str, project: Path) -> dict[str, str]:
    """Returns the variables of a user who has activated that environment."""
    environments.project(cache, project)
    (project / "probe-files").mkdir()
    return {
        "PATH": f"{environments.virtual_environment(cache, environment) / 'bin'}:{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).with_name("probe").resolve()),
        "MATRIX_PROBE": str(project / "probe-files"),
        "OMP_NUM_THREADS": "1",
        "MASTER_PORT": str(free_port()),
    }


def final_weights(project: Path) -> list[Path]:
    return sorted(project.glob(f"out/**/checkpoint-{STEPS}/*.safetensors"))


def trial(cache: Path, key: str, folder: Path) -> tuple[str, bool]:
    """The row of the table, and whether it is as required."""
    title, environment, command = CASES[key]
    words, control = [word.format(cache=cache) for word in command.split()], folder / "control"
    variables = os.environ | prepare(cache, environment, control)
    with (folder / "control.log").open("wb") as log:
        subprocess.run(words, cwd=control, env=variables, stdout=log, stderr=log, check=True)
    variables = prepare(cache, environment, folder / "project")
    (folder / f"project/probe-files/kill-{KILL}").touch()
    with (
        (folder / "harness.log").open("w") as log,
        contextlib.redirect_stdout(log),
        Harness(folder) as harness,
    ):
        harness.variables = variables
        run = harness.run(*words)
        harness.supervise()
        run.wait_for_end(seconds=1800)
    (resumed,) = (item for item in run.events(GenerationResumed) if item.step)
    (alert,) = (item.text["en"] for item in run.events(AlertQueued) if item.key.startswith("recovered"))
    ours, theirs = final_weights(harness.project), final_weights(control)
    same = 0 < len(theirs) == len(ours) and all(
        filecmp.cmp(*pair, shallow=False) for pair in zip(ours, theirs, strict=True)
    )
    verified = bool(re.search(r"; verified\b", alert))
    cells = [title, resumed.step, resumed.tier, "verified" if verified else "**not verified**"]
    cells += ["byte-identical" if same else "**different**", environments.versions(cache, environment)]
    return f"| {' | '.join(map(str, cells))} |", same and verified


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cache", type=Path, required=True, help="for the environments, as for matrix.py")
    parser.add_argument(
        "--row", action="append", choices=CASES, help="only these; the document is left alone"
    )
    options = parser.parse_args()
    cache, scratch = options.cache.resolve(), Path(tempfile.mkdtemp(prefix="ciuic-exact-resumes-"))
    print(f"logs: {scratch}", flush=True)
    environments.make_inputs(cache)
    convert_model(cache)
    download_encoder(cache)
    rows, passed = zip(*(trial(cache, key, scratch / key) for key in options.row or CASES), strict=True)
    head = ["| program | resumed at step | from | alert | final weights | versions |", "|---" * 6 + "|"]
    print(table := "\n".join([*head, *rows]))
    if not options.row:
        text = f"`python -P benchmarks/unchanged/exact_resumes.py --cache build/programs`\n\n{table}"
        put("exact_resumes", text, script="unchanged/exact_resumes")
    if all(passed):
        shutil.rmtree(scratch, ignore_errors=True)
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
