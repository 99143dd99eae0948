"""Loading, validating and storing the configuration of a run."""

from ciuic.config.load import ConfigError, Problem, digest, dump, load, parse, read_resolved
from ciuic.config.run_config import RunConfig

__all__ = ["ConfigError", "Problem", "RunConfig", "digest", "dump", "load", "parse", "read_resolved"]
