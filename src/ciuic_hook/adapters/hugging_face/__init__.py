"""The Trainer of transformers, and its subclasses."""
