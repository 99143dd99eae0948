"""What the rest of ciuic may import from the hook. Nothing here depends on the other folders."""
