"""What a snapshot holds of each framework, and when it would be incomplete."""
