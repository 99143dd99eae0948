"""Starts and restarts a custom script: its environment, hook, resume arguments and warm restart."""
