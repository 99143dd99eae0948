"""The worker process: identity, rendezvous, signals, logging and exit codes."""
