"""`ciuic check`, `submit`, `tune` and `bench`."""
