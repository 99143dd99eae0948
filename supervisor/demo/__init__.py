"""`ciuic demo`: a small training run with injected faults and a local webhook server."""
