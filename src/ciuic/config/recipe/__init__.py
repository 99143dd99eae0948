"""Recipes as people write them: encodings, spellings of values, `~` and variables."""
