"""Local SGD with periodic model averaging."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.strategies.averaging.strategy import ModelAveraging

export_lazily(__name__)

__all__ = ["ModelAveraging"]
