"""Stack traces, flight recorder dumps and GPU metrics of a node."""
