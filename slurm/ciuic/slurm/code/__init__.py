"""The code of a run, which no automatic restart may change."""
