"""What runs in a rank, whatever its framework."""
