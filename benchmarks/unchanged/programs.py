"""The programs of the matrix, with the command lines that their users would write."""

from dataclasses import dataclass

INTERVAL = 10  # steps between checkpoints, in every program
_TRAINER = (
    f"--output_dir out --max_steps 100000 --save_steps {INTERVAL} --save_total_limit 2 --eval_strategy steps "
    "--eval_steps 15 --logging_steps 5 --per_device_train_batch_size 2 --gradient_accumulation_steps 1 "
    "--use_cpu true --bf16 false --ddp_backend gloo --report_to none --gradient_checkpointing false"
)
_TRL = f"-m trl.scripts.sft --model_name_or_path model --dataset_name data {_TRAINER}"
_SWIFT = (
    "swift sft --model model --model_type llama --template chatml --tuner_type full --torch_dtype float32 "
    f"--fp16 false --dataset data/train.jsonl --val_dataset data/test.jsonl --check_model false {_TRAINER}"
)
_FACTORY = (
    "llamafactory-cli train --model_name_or_path model --stage sft --do_train true --finetuning_type lora "
    f"--template default --dataset_dir other --dataset pairs --val_size 4 --overwrite_output_dir true {_TRAINER}"
)
_CODER = (
    "finetune_deepseekcoder.py --model_name_or_path model --data_path other/pairs.json --output_dir out "
    f"--max_steps 100000 --save_steps {INTERVAL} --save_total_limit 2 --logging_steps 1 --report_to none "
    "--per_device_train_batch_size 2 --deepspeed zero3.json"
)
_CLM = (
    "run_clm_no_trainer.py --model_name_or_path model --train_file other/text.txt --block_size 16 --output_dir out "
    f"--max_train_steps 100000 --checkpointing_steps {INTERVAL} --per_device_train_batch_size 2"
)
_TORCHRUN = "torchrun --nnodes 2 --nproc_per_node 1 --node_rank $SLURM_NODEID --master_addr 127.0.0.1"
_TORCHRUN += " --master_port $MASTER_PORT"

SBATCH = """\
#!/bin/bash
#SBATCH --job-name=matrix
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --time=1:00:00
#SBATCH --output=%x-%j.out

{activate}
export MASTER_ADDR=127.0.0.1 MASTER_PORT={port}
{start}
echo done
"""
SRUN = """srun {container}bash -c '{command} "$@"' bash "$@\""""
_RAY_START = "ray start --block --num-cpus=1 --object-store-memory=100000000 --node-ip-address=127.0.0.1"
_RAY_START += " --min-worker-port=0 --max-worker-port=0"  # its usual range may include $MASTER_PORT
_RAY = f"""\
export RAY_ADDRESS=$MASTER_ADDR:$MASTER_PORT RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(mcookie)
nodes=($(scontrol show hostnames))
srun -N1 -n1 -w ${{nodes[0]}} {_RAY_START} --head --port=$MASTER_PORT --include-dashboard=false &
until (: </dev/tcp/$MASTER_ADDR/$MASTER_PORT) 2>/dev/null; do sleep 1; done
srun -N1 -n1 -w ${{nodes[1]}} {_RAY_START} --address=$RAY_ADDRESS &
until ray status >/dev/null 2>&1; do sleep 1; done
python train_ray.py"""


@dataclass(frozen=True, kw_only=True)
class Program:
    """`local` runs two ranks on one machine; `on_node` runs one rank on each of two Slurm nodes.

    `batch` replaces the sbatch script's srun line. `published` is the script's path under `--published`.
    """

    key: str
    title: str
    environment: str = "main"
    local: str = ""
    on_node: str = ""
    batch: str = ""
    published: str = ""
    variables: tuple[tuple[str, str], ...] = ()
    settings: tuple[str, ...] = ()
    saves_on_request: bool = True
    evaluates: bool = True
    isolated: bool = False  # it probes outside addresses, so it gets a network namespace without a route


PROGRAMS = (
    Program(
        key="trl",
        title="TRL `sft`, torchrun",
        local=f"torchrun --standalone --nproc_per_node 2 {_TRL}",
        on_node=f"{_TORCHRUN} {_TRL}",
    ),
    Program(
        key="swift",
        title="ms-swift `sft`",
        environment="swift",
        local=_SWIFT,
        on_node=f"NNODES=2 NPROC_PER_NODE=1 NODE_RANK=$SLURM_NODEID {_SWIFT}",
        variables=(("NPROC_PER_NODE", "2"),),
    ),
    Program(
        key="lightning",
        title="Lightning",
        local="python train_lightning.py",
        on_node="exec python train_lightning.py",
    ),
    Program(
        key="deepspeed",
        title="DeepSpeed script, `deepspeed`",
        local="deepspeed --num_accelerators 2 --master_port {port} train_deepspeed.py",
        on_node=f"{_TORCHRUN} train_deepspeed.py",
        variables=(("DS_ACCELERATOR", "cpu"),),
        settings=("checkpoint.resume=self",),
        saves_on_request=False,
    ),
    Program(
        key="ddp",
        title="plain DDP, torchrun",
        local="torchrun --standalone --nproc_per_node 2 train_ddp.py",
        on_node=f"{_TORCHRUN} train_ddp.py",
        settings=(
            "checkpoint.foreign_glob=out/last.pt",
            'checkpoint.resume_args=["--resume", "{checkpoint}"]',
        ),
        saves_on_request=False,
    ),
    Program(
        key="factory",
        title="LLaMA-Factory (LoRA)",
        environment="factory",
        local=_FACTORY,
        variables=(("FORCE_TORCHRUN", "1"), ("NPROC_PER_NODE", "2")),
    ),
    Program(
        key="coder",
        title="DeepSeek-Coder's script (ZeRO 3), `deepspeed`",
        environment="coder",
        local=f"deepspeed --num_accelerators 2 --master_port {{port}} {_CODER}",
        published="DeepSeek-Coder/finetune/finetune_deepseekcoder.py",
        variables=(
            ("DS_ACCELERATOR", "cpu"),
            ("ACCELERATE_TORCH_DEVICE", "cpu"),
            ("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1"),
        ),
        evaluates=False,
    ),
    Program(
        key="accelerate",
        title="`run_clm_no_trainer.py` (Accelerate), torchrun",
        local=f"torchrun --standalone --nproc_per_node 2 {_CLM}",
        on_node=f"{_TORCHRUN} {_CLM}",
        published="transformers/examples/pytorch/language-modeling/run_clm_no_trainer.py",
        variables=(("ACCELERATE_USE_CPU", "1"),),
        settings=('checkpoint.resume_args=["--resume_from_checkpoint", "{checkpoint}"]',),
    ),
    Program(
        key="fsdp",
        title="FSDP2 with DCP",
        on_node=f"{_TORCHRUN} train_fsdp.py",
        settings=("checkpoint.resume=self",),
        saves_on_request=False,
    ),
    Program(
        key="pipeline",
        title="DeepSpeed pipeline",
        on_node=f"{_TORCHRUN} train_pipeline.py",
        variables=(("DS_ACCELERATOR", "cpu"),),
        settings=("checkpoint.resume=self",),
    ),
    Program(
        key="ray",
        title="Ray Train",
        environment="ray",
        batch=_RAY,
        # Without SPT_NOENV, a worker's title overwrites the variable by which it is found.
        variables=(("RAY_USAGE_STATS_ENABLED", "0"), ("GLOO_SOCKET_IFNAME", "lo"), ("SPT_NOENV", "1")),
        settings=("checkpoint.resume=self", "checkpoint.foreign_glob=out/step-*.pt"),
        saves_on_request=False,
        isolated=True,
    ),
)
