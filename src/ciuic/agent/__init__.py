"""The node agent, which starts and monitors the workers of one node."""
