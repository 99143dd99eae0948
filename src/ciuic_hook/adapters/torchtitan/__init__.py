"""torchtitan's Trainer."""
