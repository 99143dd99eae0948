"""Capturing a profile of a few steps and summarizing its trace."""
