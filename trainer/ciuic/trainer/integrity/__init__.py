"""Tells bad data from bad hardware: the replay of a step with NaN, and the periodic cross-check."""
