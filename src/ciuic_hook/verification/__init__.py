"""Describes, compares and restores a script's objects, to check a resume against the record of its save."""
