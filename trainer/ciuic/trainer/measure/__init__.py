"""Benchmarks of collectives, node pairs and data reads."""
