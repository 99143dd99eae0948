"""First steps: the demo with its injected faults and local webhook server, and the starter recipe."""
