"""The built-in DeepSpeed trainer."""
