"""Readers of a run directory: heartbeats, logs, metrics, checkpoints and evidence."""
