"""A loop on Accelerate."""
