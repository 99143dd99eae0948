"""The records that the supervisor, the agents and the workers exchange."""
