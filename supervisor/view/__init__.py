"""The read-only view of a run that commands, the report, the dashboard and Prometheus format."""
