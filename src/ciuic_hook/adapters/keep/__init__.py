"""A hand-written loop that calls `ciuic_progress.keep`."""
