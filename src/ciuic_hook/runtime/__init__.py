"""What the hook does in a rank while it trains, for any framework."""
