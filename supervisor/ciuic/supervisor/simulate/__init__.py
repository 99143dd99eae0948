"""`ciuic simulate`: the real decision logic on a simulated cluster with faults."""
