"""Pipeline and tensor parallelism on a grid of data-parallel replicas."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.strategies.model_parallel.strategy import ModelParallel

export_lazily(__name__)

__all__ = ["ModelParallel"]
