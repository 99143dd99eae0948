"""The frameworks' commands, and a run over the stand-in that loses a rank. benchmarks/warm_imports.py uses them too."""

import json
import os
import subprocess
from pathlib import Path

from ciuic.formats.journal.events import GenerationResumed
from tests.driver.build import Cache
from tests.harness.harness import Harness
from tests.ports import free_port

PROGRAMS = Path(__file__).with_name("programs")
UNCHANGED = Path(__file__).parents[2] / "benchmarks" / "unchanged"
STEPS, SAVE, KILL = 10, 4, 6
_TRAINER = (
    f"--output_dir out --max_steps {STEPS} --save_steps {SAVE} --logging_steps 1 --report_to none "
    "--per_device_train_batch_size 2 --gradient_accumulation_steps 1 --gradient_checkpointing false "
    "--use_cpu true --bf16 false --optim adamw_torch"
)
_FACTORY = (
    "llamafactory-cli train --model_name_or_path {inputs}/model --stage sft --do_train true --template default "
    "--dataset_dir {inputs}/other --dataset pairs --overwrite_output_dir true --low_cpu_mem_usage false "
    "--finetuning_type full"  # LoRA in its release of peft fails beside this torchao
)
_SWIFT = (
    "swift sft --model {inputs}/model --model_type llama --template chatml --torch_dtype float32 --fp16 false "
    "--dataset {inputs}/data/train.jsonl --check_model false --device_map cpu"
)
# The environment and the command.
STACKS = {
    "Trainer": ("main", f"python train_trainer.py {{inputs}}/model {_TRAINER}"),
    "TRL": ("main", f"python train_trl.py {{inputs}}/model {{inputs}}/data {_TRAINER}"),
    "LLaMA-Factory": ("factory", f"{_FACTORY} {_TRAINER}"),
    "ms-swift": ("swift", f"{_SWIFT} {_TRAINER}"),
    "Lightning": ("main", f"python train_lightning.py {STEPS} {SAVE}"),
    "bitsandbytes+Trainer": ("main", f"python train_bitsandbytes.py {{inputs}}/model {_TRAINER}"),
}


def make_inputs(cache: Cache, folder: Path) -> Path:
    """A tiny model and data."""
    command = ["python", UNCHANGED / "scripts/make_model.py"]
    subprocess.run(command, cwd=folder, env=os.environ | cache.variables("main"), check=True)
    return folder


def read_lines(path: Path) -> list:
    """Without the stacks in the stand-in's log."""
    return [json.loads(line) for line in path.read_text().splitlines() if line.startswith(("{", "["))]


class Job:
    def __init__(self, harness: Harness, cache: Cache, *, nvml_thread: bool):
        self.harness, self.cache, self.log = harness, cache, harness.folder / "driver.log"
        harness.variables = cache.variables() | {
            "STANDIN_LOG": str(self.log),
            "STANDIN_STACKS": "1",
            "STANDIN_NVML_THREAD": str(int(nvml_thread)),
            "OMP_NUM_THREADS": "1",
        }

    def prepare(self, stack: str, inputs: Path, ranks=1) -> list[str]:
        """Returns the command."""
        harness, (environment, command) = self.harness, STACKS[stack]
        for path in PROGRAMS.glob("train_*.py"):
            harness.add(path, path.name)
        harness.add(PROGRAMS / "probe.py", "sitecustomize.py")
        harness.add(UNCHANGED / "probe/sitecustomize.py", "matrix_probe.py")
        harness.variables |= self.cache.variables(environment) | {
            "PYTHONPATH": str(harness.project),
            "HF_HOME": str(harness.folder / "huggingface"),
            "MODELSCOPE_CACHE": str(harness.folder / "modelscope"),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(ranks))),
        }
        if ranks > 1:  # LLaMA-Factory and ms-swift call torchrun themselves
            harness.variables |= {"NPROC_PER_NODE": str(ranks), "MASTER_PORT": str(free_port())}
            command = command.replace("python", f"torchrun --nproc_per_node {ranks}") + " --ddp_backend gloo"
        return [word.format(inputs=inputs) for word in command.split()]

    def recover(self, command, ranks=1):
        """Kill the last rank; the run must resume, use CUDA and complete. Returns the second generation."""
        harness = self.harness
        fault, last = harness.gate(KILL, generation=1), harness.gate(STEPS - 1)
        from_scratch = harness.gate(1, generation=2)
        run = harness.run(*command, settings=["node.interface=lo", "supervisor.max_failures=2"])
        harness.supervise()
        run.wait_at(fault, ranks)
        fault.kill(ranks - 1)
        run.wait(lambda: len(last.held()) == ranks or from_scratch.held(), "the last step")
        assert not from_scratch.held()
        self._check_driver(last.held())
        last.open()
        run.wait_for_end()
        assert SAVE <= run.events(GenerationResumed)[-1].step <= KILL
        _, second = run.history().newest.generations
        return second

    def _check_driver(self, ranks: dict) -> None:
        events = read_lines(self.log)
        assert not [item for item in events if item["event"] == "refused"], self.log
        contexts = [item for item in events if item["event"] == "context"]
        assert {item.pid for item in ranks.values()} <= {item["pid"] for item in contexts}, self.log
        gpus = {(item["rank"], item["gpu"]) for item in contexts}
        assert len(gpus) == len({gpu for _, gpu in gpus}) == len(ranks), f"{gpus} in {self.log}"
