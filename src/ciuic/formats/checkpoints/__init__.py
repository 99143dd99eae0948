"""Checkpoint manifests, retention and save intervals."""
