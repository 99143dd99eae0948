"""The daemon: its reconcile loop, metrics endpoint and client, and its start by systemd, cron or a command."""
