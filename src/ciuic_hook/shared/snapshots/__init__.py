"""The rank's side of in-memory checkpoints."""
