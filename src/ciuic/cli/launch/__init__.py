"""Commands that check and start runs: `ciuic run`, `check`, `submit`, `tune` and `bench`."""
