"""What a command does as one of several nodes. Its reads and writes do not grow with their number."""
