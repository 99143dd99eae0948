"""`python -m ciuic`: the same as the `ciuic` command."""

from ciuic.cli.main import main

main()
