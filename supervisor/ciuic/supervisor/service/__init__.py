"""The daemon: its reconcile loop, leader election, metrics endpoint and client."""
