"""Context managers that change Spark settings temporarily."""

from __future__ import annotations

from contextlib import AbstractContextManager

from pyspark.sql import SparkSession

from sparkdl._base.spark_settings import override_setting
from sparkdl.spark.session import get_default_parallelism


def limit_listing_tasks(spark: SparkSession) -> AbstractContextManager[bool]:
    """Limit the number of tasks that look up files. Spark's default of one task per file takes 20 ms a file."""
    tasks = 4 * get_default_parallelism(spark)
    return override_setting(spark, "spark.sql.sources.parallelPartitionDiscovery.parallelism", str(tasks))


def allow_coalescing_cached_partitions(spark: SparkSession) -> AbstractContextManager[bool]:
    """Let adaptive execution coalesce the partitions of a DataFrame that is persisted in this context."""
    return override_setting(spark, "spark.sql.optimizer.canChangeCachedPlanOutputPartitioning", "true")
