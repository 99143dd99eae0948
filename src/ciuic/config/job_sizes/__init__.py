"""The shapes in which a run can continue on fewer nodes (`job.min_nodes`)."""
