"""A node's hardware, settings and health checks."""
