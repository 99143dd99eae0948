"""Continues a restarted program from the newest complete checkpoint of its run."""
