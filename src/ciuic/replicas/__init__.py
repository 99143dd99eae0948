"""Checkpoint replicas in object storage or a second directory, behind one interface."""
