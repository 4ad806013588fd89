"""Compare end-to-end fit time and accuracy with XGBoost's Spark estimator on census data.

python -m bench.tables.estimators [--json FILE] [--runs 3] [--bags 1] [--master local[2]]

Both sides get the same DataFrame and their defaults, except that sparkdl trains one network instead of five. XGBoost
uses every task slot, and sparkdl plans its worker count. The first fit of each starts Python workers and is not
counted. Accuracy is that on the test rows. The data is tabular/adult-*.csv (UCI Adult). Needs xgboost.
"""

from __future__ import annotations

import os
from pathlib import Path

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

from pyspark.ml import Model, Pipeline
from pyspark.ml.evaluation import BinaryClassificationEvaluator, MulticlassClassificationEvaluator
from pyspark.ml.feature import StringIndexer, VectorAssembler
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from bench.data.folder import require_all
from bench.support.report import Row, alternate, arguments, report
from bench.tables._table_data import ADULT, TARGET
from sparkdl.ml import NeuralNetworkClassifier

FEATURES = [name for name in ADULT if name != TARGET]


def ours(train: DataFrame, bags: int) -> Model:
    """Fit sparkdl's classifier on the raw columns."""
    network = {"name": "tabular", "bags": bags}
    return NeuralNetworkClassifier(featuresCol=FEATURES, labelCol=TARGET, network=network).fit(train)


def rival(train: DataFrame) -> Model:
    """Fit XGBoost on indexed and assembled features."""
    from xgboost.spark import SparkXGBClassifier

    texts = [name for name, kind in train.dtypes if kind == "string"]
    indexer = StringIndexer(inputCols=texts, outputCols=[f"{name}_index" for name in texts], handleInvalid="keep")
    names = [f"{name}_index" if name in texts else name for name in FEATURES]
    assembler = VectorAssembler(inputCols=names, outputCol="features")
    workers = train.sparkSession.sparkContext.defaultParallelism
    trees = SparkXGBClassifier(features_col="features", label_col=TARGET, num_workers=workers, verbosity=0)
    return Pipeline(stages=[indexer, assembler, trees]).fit(train)


def rows(spark: SparkSession, path: Path) -> DataFrame:
    """Read one split of Adult. The test file has a junk line and labels with trailing dots."""
    options = {"inferSchema": True, "ignoreLeadingWhiteSpace": True, "comment": "|"}
    table = spark.read.options(**options).csv(str(path)).toDF(*ADULT)
    return table.withColumn(TARGET, F.col(TARGET).startswith(">50K").cast("int")).dropna().cache()


def main() -> None:
    """Measure both sides in turn and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--master", default="local[2]")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--bags", type=int, default=1, help="sparkdl's number of networks")
    args = parser.parse_args()
    paths = require_all("tabular/adult-train.csv", "tabular/adult-test.csv")
    builder = SparkSession.builder.master(args.master).config("spark.ui.enabled", "false")
    spark = builder.config("spark.sql.shuffle.partitions", "2").getOrCreate()
    spark.sparkContext.setLogLevel("OFF")
    train, test = (rows(spark, path) for path in paths)
    models: dict[str, Model] = {}
    seconds = alternate(
        lambda: models.update(ours=ours(train, args.bags)), lambda: models.update(rival=rival(train)), runs=args.runs
    )
    results = [Row.less_is_better(f"{train.count():,} rows of a census, from call to model", *seconds, "s")]
    for name, judge in (
        ("accuracy on the test rows", MulticlassClassificationEvaluator(labelCol=TARGET, metricName="accuracy")),
        ("area under the ROC curve", BinaryClassificationEvaluator(labelCol=TARGET)),
    ):
        values = (judge.evaluate(models[side].transform(test)) for side in ("ours", "rival"))
        results.append(Row.more_is_better(name, *values, ""))
    print(models["ours"].summary)
    spark.stop()
    report(results, args.json)


if __name__ == "__main__":
    main()
