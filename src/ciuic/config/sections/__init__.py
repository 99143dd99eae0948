"""One module per section of a recipe."""
