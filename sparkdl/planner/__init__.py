"""Predict training time by strategy and cluster size, and recommend a configuration."""

from sparkdl.planner.planning import TrainingPlan

__all__ = ["TrainingPlan"]
