"""TRL's GRPO, where one batch of rollouts serves four steps. It takes the arguments of GRPOConfig."""

from datasets import load_dataset
from transformers import HfArgumentParser
from trl import GRPOConfig, GRPOTrainer


def letters(completions, **_):
    return [float(sum(map(str.isalpha, text))) for text in completions]


(arguments,) = HfArgumentParser(GRPOConfig).parse_args_into_dataclasses()
rows = load_dataset("json", data_files="other/pairs.json", split="train")
prompts = rows.select_columns("instruction").rename_column("instruction", "prompt")
GRPOTrainer("model", letters, arguments, prompts).train()
