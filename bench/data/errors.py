"""The error of data preparation."""

from sparkdl.errors import SparkdlError


class PreparationError(SparkdlError):
    """A source file is unavailable, or its contents are not the expected ones."""
