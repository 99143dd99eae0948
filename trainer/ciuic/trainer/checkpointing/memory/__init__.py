"""In-memory checkpoints (snapshots), kept by the node agent: their files, taking them, and loading them."""
