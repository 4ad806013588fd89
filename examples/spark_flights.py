"""Predict late flights on Spark: prepare a DataFrame, train on two workers by allreduce, and aggregate the predictions.

    spark-submit --master 'local[2]' examples/spark_flights.py [FLIGHTS]

FLIGHTS is the folder data/flights. On a cluster, pass the URL of a copy that every executor can read.
"""

import sys
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf

import sparkdl

FLIGHTS = Path(__file__).resolve().parents[1] / "data" / "flights"
FEATURES = ("carrier", "origin", "dest", "hour", "weekday", "wind_speed", "visibility", "precipitation")
FIRST_TEST_DAY = "2013-03-18"


def read_flights(spark: SparkSession, path: str) -> tuple[DataFrame, DataFrame]:
    """Read the flights that departed, and split them by date into training and test rows."""
    flights = spark.read.parquet(path).where(sf.col("late").isNotNull())
    flights = flights.withColumn("weekday", sf.date_format("day", "E"))
    is_test = sf.col("day") >= FIRST_TEST_DAY
    return flights.where(~is_test), flights.where(is_test)


def train(flights: DataFrame) -> sparkdl.TrainedModel:
    """Train on the executors. Each worker computes the gradient of its half of every minibatch."""
    return sparkdl.fit(
        flights,
        {"name": "mlp", "hidden": [32]},
        sparkdl.DataSpec(FEATURES, "late", valid_fraction=0.1),
        optimizer={"lr": 0.01},
        training={"epochs": 2, "batch_size": 1024},
        metrics=("auc",),
        strategy="allreduce",
        workers=2,
    )


def summarize_by_airport(model: sparkdl.TrainedModel, flights: DataFrame) -> DataFrame:
    """Score the flights on the executors, and compute each airport's real and predicted share of late flights."""
    scored = model.transform(flights, output_types="plain")
    return scored.groupBy("origin").agg(
        sf.count("*").alias("flights"),
        sf.avg(sf.col("late").cast("double")).alias("late"),
        sf.avg(sf.col("probability")[1]).alias("predicted"),
    )


def main(spark: SparkSession, path: str = FLIGHTS.as_uri()) -> None:
    """Train on the earlier days, and print the results on the last two weeks."""
    training_rows, test_rows = read_flights(spark, path)
    model = train(training_rows)
    print(f"test AUC: {model.evaluate(test_rows)['auc']:.3f}")
    summarize_by_airport(model, test_rows).orderBy("origin").show()


if __name__ == "__main__":
    with SparkSession.builder.appName("late flights").getOrCreate() as session:
        session.sparkContext.setLogLevel("WARN")
        main(session, *sys.argv[1:])
