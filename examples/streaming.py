"""Take a stream into a lake table that `sparkdl retrain` reads, and score it with the production model.

    python examples/streaming.py INCOMING WORK

JSON files with the fields of SCHEMA arrive in the folder INCOMING. The program can be killed at any time: after a
restart, WORK/lake and WORK/scored hold each row once. docs/retraining.md#streams has the configuration.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl.lake import Registry, ServedModel

SCHEMA = "id long, time timestamp_ntz, amount double, shop string, returned boolean"


def main() -> None:
    """Run the two queries."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("incoming", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--once", action="store_true", help="stop after the files that have arrived")
    args = parser.parse_args()
    work = args.work.resolve()
    trigger = {"availableNow": True} if args.once else {"processingTime": "10 seconds"}

    spark = SparkSession.builder.getOrCreate()
    events = spark.readStream.schema(SCHEMA).option("maxFilesPerTrigger", 4).json(str(args.incoming))
    events = events.withColumn("hour", F.date_format("time", "yyyy-MM-dd HH:00:00"))

    # The file sink commits each micro-batch to a log, and retraining reads only committed files.
    ingest = events.writeStream.partitionBy("hour").option("checkpointLocation", str(work / "ingest"))
    queries = [ingest.trigger(**trigger).start(str(work / "lake"), format="parquet")]

    served = ServedModel(Registry.at(str(work / "registry"), "returns"))

    def score(rows: DataFrame, batch_id: int) -> None:
        # Spark repeats a micro-batch that was interrupted, which then replaces its own folders.
        scored = served.transform(rows.drop("returned")).withColumn("batch", F.lit(batch_id))
        writer = scored.write.partitionBy("hour", "batch").option("partitionOverwriteMode", "dynamic")
        writer.parquet(str(work / "scored"), mode="overwrite")

    if served.registry.get_production_version() is None:
        print("No version is in production, so nothing is scored. Retrain, and then start this program again.")
    else:
        scoring = events.writeStream.foreachBatch(score).option("checkpointLocation", str(work / "scoring"))
        queries.append(scoring.trigger(**trigger).start())

    if not args.once:
        spark.streams.awaitAnyTermination()  # raises the error of a query that fails
    for query in queries:
        query.awaitTermination()


if __name__ == "__main__":
    main()
