"""Lines of other programs that both the agent and the log diagnosis read."""
