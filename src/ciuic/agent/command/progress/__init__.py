"""Progress of a custom script that does not report it itself."""
