"""Apply a model to data, and write each row with its `prediction` and, for classifiers, its `probability`.

  sparkdl predict model new.csv predictions.csv
  sparkdl predict --registry REGISTRY --name NAME --as-of PARTITION [--lake PATH] [--lake-option KEY=VALUE] OUT

The second form scores one lake partition with the production model and replaces that partition in OUT.
"""

from __future__ import annotations

import argparse
import logging
import posixpath
from collections.abc import Sequence

from pyspark.sql import SparkSession

import sparkdl
from sparkdl.cli.command import (
    add_allow_code_option,
    add_key_value_option,
    add_master_option,
    add_reader_options,
    create_parser,
    import_allowed_modules,
    parse_columns,
    start_session,
)
from sparkdl.cli.predicting import PredictionOutputOptions, read_with_training_schema, write_predictions
from sparkdl.data._tables.options import SELECTORS
from sparkdl.data.spark._location import find_catalog_table
from sparkdl.errors import ConfigError
from sparkdl.storage.filesystems import is_within

log = logging.getLogger(__name__)

UNSEEN_COLUMN = "__sparkdl_unseen"
INCREMENTAL_OPTIONS = ("readchangefeed", "start-snapshot-id")
FILE_FORMATS = {".csv": "csv", ".parquet": "parquet", ".jsonl": "json"}


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl predict`, which scores files or, with `--registry`, a data lake partition."""
    parser = create_parser(__doc__, prog="sparkdl predict")
    if any(argument.startswith("--registry") for argument in argv):
        _add_registry_arguments(parser)
    else:
        _add_file_scoring_arguments(parser)
    add_key_value_option(parser, "--output-option", "writer option, such as compression=zstd")
    parser.add_argument("--skip-invalid", action="store_true", help="predict null for invalid rows instead of failing")
    parser.add_argument("--int8", action="store_true", help="quantize large layers to int8 for faster scoring")
    add_allow_code_option(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def _add_file_scoring_arguments(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(registry=None)
    parser.add_argument("model", help="model folder")
    parser.add_argument("data", metavar="in", help="file, folder or table with the feature columns used in training")
    parser.add_argument("out", help="output file (.csv, .parquet or .jsonl), a folder to write in parallel, or a table")
    add_reader_options(parser)
    parser.add_argument("--keep", type=parse_columns, metavar="A,B", help="input columns to copy (default: all)")
    parser.add_argument("--prediction", default="prediction", metavar="NAME", help="name of the prediction column")
    parser.add_argument(
        "--probability", default="probability", metavar="NAME", help="name of the probability column; '' omits it"
    )
    parser.add_argument("--top-k", type=int, default=0, metavar="K", help="add the K most probable labels")
    parser.add_argument("--attributions", action="store_true", help="add each feature's contribution to the prediction")
    parser.add_argument("--target", metavar="NAME", help="class, tag, label or quantile that --attributions explains")
    add_key_value_option(parser, "--baseline", "feature value of the row that --attributions compares with")
    parser.add_argument(
        "--output-format",
        metavar="FORMAT",
        help="write a folder or table in this format (default: parquet, or the format of an existing table)",
    )
    parser.add_argument("--partition-by", type=parse_columns, default=(), metavar="A,B", help="partition columns")
    parser.add_argument(
        "--overwrite",
        action="store_true",
        help="replace the output file or earlier predictions; with --partition-by, only the written partitions",
    )


def _add_registry_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--registry", required=True, help="registry folder (registry.path in the configuration)")
    parser.add_argument("--name", required=True, help="model name (registry.name in the configuration)")
    parser.add_argument("--as-of", required=True, metavar="PARTITION", help="partition to score")
    parser.add_argument("--lake", metavar="PATH", help="lake to read (default: the one used in training)")
    parser.add_argument("--lake-sql", metavar="QUERY", help="query to run instead of the stored lake.sql")
    add_key_value_option(parser, "--lake-option", "lake reader option, such as a storage credential")
    parser.add_argument("out", help="partitioned output folder, or a table")
    parser.add_argument(
        "--output-format",
        default="parquet",
        choices=("parquet", "delta", "iceberg"),
        help="default: parquet, or the format of an existing table",
    )


def run(args: argparse.Namespace) -> int:
    """Score the input and print where the predictions were written."""
    import_allowed_modules(args.allow_code)
    print(_score_files(args) if args.registry is None else _score_lake_partition(args))
    return 0


def _score_files(args: argparse.Namespace) -> str:
    for source in (args.model,) if is_within(args.out, args.data) or args.partition_by else (args.model, args.data):
        if is_within(source, args.out):
            raise ConfigError(f"Writing to {args.out} would delete {source}. Choose another output path.")
    spark = start_session("sparkdl predict", args.master)
    in_place = _is_in_place(args, spark)
    inferred = None if args.output_format else FILE_FORMATS.get(posixpath.splitext(args.out)[1].lower())
    output = PredictionOutputOptions(
        args.out,
        args.output_format or inferred or "parquet",
        args.output_option,
        args.keep,
        args.partition_by,
        args.overwrite,
        single_file=inferred is not None and not args.partition_by,
    )
    output.check_can_write()
    model = sparkdl.load(args.model)
    model = model.quantized() if args.int8 else model
    model = model.with_invalid_rows_allowed() if args.skip_invalid else model
    rows = read_with_training_schema(model.data, spark, args.data, args.format, args.option)
    scored = model.transform(
        rows,
        args.prediction,
        args.probability,
        unseen=UNSEEN_COLUMN,  # silences the warning of each task; the totals are logged once below
        top_k=args.top_k,
        attributions="attributions" if args.attributions else "",
        baseline=args.baseline,
        target=args.target,
    ).drop(UNSEEN_COLUMN)
    for column, fraction in model.measure_unseen_categories(rows).items():
        if fraction:
            log.warning(
                "column %r: %.3g%% of rows have a category that was not seen in training", column, 100 * fraction
            )
    write_predictions(scored, rows.columns, output, input_rows=rows, in_place=in_place)
    return f"predictions: {args.out}"


def _is_in_place(args: argparse.Namespace, spark: SparkSession) -> bool:
    """Return whether the output is the input. Raise ConfigError if replacing the input would lose or hide rows."""
    if not (is_within(args.out, args.data) and is_within(args.data, args.out)):
        return False
    if selectors := [name for name in args.option if name.lower() in (*SELECTORS["iceberg"], *INCREMENTAL_OPTIONS)]:
        raise ConfigError(
            f"With {selectors[0]}, writing to the input {args.out} would discard its other rows. Choose another output."
        )
    if "." not in args.out and find_catalog_table(spark, args.out):
        raise ConfigError(
            f"The output {args.out} would be a folder that hides the table of that name. Qualify both names, as in "
            f"default.{args.out}."
        )
    return True


def _score_lake_partition(args: argparse.Namespace) -> str:
    from sparkdl.lake import Registry, ServedModel, score_partition

    spark = start_session("sparkdl predict", args.master)
    model = ServedModel(Registry.at(args.registry, args.name), args.int8, args.skip_invalid)
    version, rows = score_partition(
        model,
        args.as_of,
        args.out,
        lake=args.lake,
        lake_options=args.lake_option,
        lake_sql=args.lake_sql,
        spark=spark,
        form=args.output_format,
        options=args.output_option,
    )
    if rows is None:
        return f"{args.out} already has predictions for {args.as_of} from version {version}. Nothing was written."
    return f"{rows:,} rows of {args.as_of}, scored with version {version}: {args.out}"
