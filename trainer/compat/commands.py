"""`trainer.chinese` of 0.1.0, derived from the catalog."""

from contract.compat.books import book

TRAINER = book("errors", "fit", "prepare", "dataset")
