"""Errors of data preparation."""


class PrepareError(ValueError):
    """The sources cannot be prepared; the message says what would help."""


class RecordError(ValueError):
    """One record is invalid. The caller adds the file and line."""
