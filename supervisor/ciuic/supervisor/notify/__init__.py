"""Delivery of alerts to webhook bots, and the dead man's switch."""
