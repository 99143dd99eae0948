"""The `RunView` that status, explain, report, dashboard and Prometheus format, its incidents, and how it is loaded."""
