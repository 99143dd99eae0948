"""Follows runs, detects their failures, restarts them and sends alerts."""
