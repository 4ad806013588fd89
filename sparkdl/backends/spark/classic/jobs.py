"""Monitor and cancel the Spark jobs of one thread in a classic session."""

from sparkdl.data.spark._jobs import RunningTask, SparkJobTracker

__all__ = ["RunningTask", "SparkJobTracker"]
