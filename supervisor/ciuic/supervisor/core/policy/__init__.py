"""Recovery policy: from a verdict and the run's history to actions."""
