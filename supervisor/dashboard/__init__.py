"""The web dashboard: JSON snapshots of the runs, built once and streamed to all clients."""
