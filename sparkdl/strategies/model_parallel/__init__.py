"""Pipeline and tensor parallelism on a grid of data-parallel replicas."""

from sparkdl.strategies.model_parallel.strategy import ModelParallel

__all__ = ["ModelParallel"]
