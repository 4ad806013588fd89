"""Local SGD with periodic model averaging."""

from sparkdl.strategies.averaging.strategy import ModelAveraging

__all__ = ["ModelAveraging"]
