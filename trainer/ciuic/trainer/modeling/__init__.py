"""Building the model and loading its weights."""
