"""`ciuic trainer` commands, which import no torch."""
