"""The record of a script's checkpoints, and their protected copies."""
