"""Data sources for retraining: partitioned folders, Spark tables, SQL queries, and Delta and Iceberg tables."""

from sparkdl.lake.sources.base import LakeSource
from sparkdl.lake.sources.factory import open_source

__all__ = ["LakeSource", "open_source"]
