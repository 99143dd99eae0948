"""The snapshot server, which keeps in-memory checkpoints beyond the life of the workers, and the agent's end of it."""
