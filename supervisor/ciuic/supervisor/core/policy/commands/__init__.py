"""Answers to operators' commands: pause, resume, cancel, set, profile and mute."""
