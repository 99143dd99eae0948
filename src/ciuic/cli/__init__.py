"""The `ciuic` command. Only this package knows all the others."""
