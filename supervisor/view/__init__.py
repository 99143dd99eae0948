"""The `RunView` that status, explain, report, dashboard and Prometheus format, and how it is loaded."""
