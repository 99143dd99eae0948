"""Resharding a checkpoint for another number of ranks, ZeRO stage or model."""
