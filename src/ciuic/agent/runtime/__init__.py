"""The stateful parts of the agent's loop. Each owns its state and publishes its share of the heartbeat."""
