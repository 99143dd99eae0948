"""sentence-transformers with in-batch negatives. It takes the arguments of its Trainer."""

from datasets import load_dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.losses import MultipleNegativesRankingLoss
from transformers import HfArgumentParser

(arguments,) = HfArgumentParser(SentenceTransformerTrainingArguments).parse_args_into_dataclasses()
model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
rows = load_dataset("json", data_files="other/pairs.json", split="train")
pairs = rows.select_columns(["instruction", "output"])
SentenceTransformerTrainer(model, arguments, pairs, loss=MultipleNegativesRankingLoss(model)).train()
