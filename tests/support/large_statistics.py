"""A check of statistics that are too large to go straight to the driver, for any Spark session."""

import tempfile

from sparkdl import DataSpec
from sparkdl.data import Number
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.spark.materialize import write_shards

NUMBERS = tuple(f"x{i}" for i in range(100))


def check_statistics_are_merged_on_the_executors(spark):
    """Each of six tasks samples 8.5 MB, so all but the first go through a tree of two levels."""
    numbers = (f"rand({i}) AS {name}" for i, name in enumerate(NUMBERS))
    df = spark.range(48_000, numPartitions=6).selectExpr(
        *numbers, "concat('shop ', id % 777) AS shop", "date_from_unix_date(int(id)) AS day", "id % 3 AS y"
    )
    spec = DataSpec((*NUMBERS, "shop", "day"), "y", numbers=Number(scale="quantile"))
    with write_shards(df, spec, 6) as far, tempfile.TemporaryDirectory() as folder:
        sizes = [len(handle.stats) for handle in far.kept.write()]
        assert [size > 0 for size in sizes] == [True, True, False, False, False, False]
        assert sum(sizes) < 35e6
        with write_local_shards(df.toArrow().to_batches(), spec, 1, folder) as near:
            assert far.info.preprocess.to_json() == near.info.preprocess.to_json()
            assert far.info.class_counts == (16_000,) * 3
