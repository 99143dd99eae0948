"""In-memory checkpoints (snapshots): what the trainer, the node agents and the supervisor share about them."""
