"""sentence-transformers with in-batch negatives. It takes the model's folder and the arguments of its Trainer."""

from datasets import load_dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.losses import MultipleNegativesRankingLoss
from transformers import HfArgumentParser

parser = HfArgumentParser(SentenceTransformerTrainingArguments)
parser.add_argument("--model")
arguments, own = parser.parse_args_into_dataclasses()
model = SentenceTransformer(own.model)
rows = load_dataset("json", data_files="other/pairs.json", split="train")
pairs = rows.select_columns(["instruction", "output"])
SentenceTransformerTrainer(model, arguments, pairs, loss=MultipleNegativesRankingLoss(model)).train()
