"""Commands of the supervisor and their terminal output."""
