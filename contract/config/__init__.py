"""Loading, validating and storing the configuration of a run."""

from contract.config.load import ConfigError, Problem, digest, dump, load, parse, read_resolved
from contract.config.run_config import RunConfig

__all__ = ["ConfigError", "Problem", "RunConfig", "digest", "dump", "load", "parse", "read_resolved"]
