"""Apply a model to data, and write each row with its `prediction` and, for classifiers, its probabilities.

  sparkdl predict model new.csv predictions.csv
  sparkdl predict --registry REGISTRY --name NAME --as-of PARTITION [--lake PATH] [--lake-option KEY=VALUE] OUT

With an expensive model, such as a pretrained one, repeating the command continues a job that was stopped.

A forecaster writes one row per series and future step instead, and a recommender --top-k items per user.

The second form scores one lake partition with the production model and replaces that partition in OUT. A
forecaster or a recommender also reads the earlier partitions.
"""

from __future__ import annotations

import argparse
import logging
import os
import posixpath
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import unquote

import sparkdl
from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.api.inference.embeddings import create_extractor
from sparkdl.api.inference.named_outputs import name_label_columns
from sparkdl.api.inference.open_columns import bind_columns
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.attributions import PERMUTATIONS, Explainer
from sparkdl.cli._engine import has_url, is_spark_requested, needs_spark_to_read
from sparkdl.cli._histories import predict_histories
from sparkdl.cli._in_place import keep_input, replaces_input, require_other_file
from sparkdl.cli._local_predictions import is_parquet_folder, needs_spark_to_write, write_local_predictions
from sparkdl.cli._models import add_device_option, add_model_arguments, bind_to_files, move_model, open_model
from sparkdl.cli._output import FILES, PredictionOutputOptions, parse_output_suffix, pin_job, select_output_columns
from sparkdl.cli.command import (
    add_allow_code_option,
    add_key_value_option,
    add_lake_options,
    add_master_option,
    add_reader_options,
    create_parser,
    import_allowed_modules,
    parse_columns,
    start_session,
)
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError
from sparkdl.lake.output.progress import ScoringJob
from sparkdl.read.io.copies import CopyTarget, map_copied_columns
from sparkdl.read.io.options import merge_options
from sparkdl.read.io.unpacking import NOT_ON_SPARK
from sparkdl.read.tables.options import SELECTORS
from sparkdl.storage.filesystems import is_within
from sparkdl.tasks import OutputColumns

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

log = logging.getLogger(__name__)

UNSEEN_COLUMN = "__sparkdl_unseen"
UNSEEN_WARNING = "column %r: %.3g%% of rows have a category that was not seen in training, or too rarely"
INCREMENTAL_OPTIONS = ("readchangefeed", "start-snapshot-id")
# With any other suffix, an existing table or Parquet folder keeps its format.
ORIGINAL_SUFFIXES = (".csv", ".parquet", ".jsonl")


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl predict`, which scores files or, with `--registry`, a data lake partition."""
    parser = create_parser(__doc__, prog="sparkdl predict")
    if any(argument.startswith("--registry") for argument in argv):
        _add_registry_arguments(parser)
    else:
        _add_file_scoring_arguments(parser)
    parser.add_argument("--top-k", type=int, default=0, metavar="K", help="add the K most probable labels or items")
    parser.add_argument("--quantiles", type=_parse_levels, metavar="A,B", help="quantiles to forecast, such as 0.1,0.9")
    parser.add_argument("--mean", action="store_true", help="also forecast the mean, which suits totals")
    parser.add_argument("--future", metavar="PATH", help="a forecaster's future columns, for the steps to forecast")
    add_key_value_option(parser, "--output-option", "writer option, such as compression=zstd")
    parser.add_argument("--skip-invalid", action="store_true", help="predict null for invalid rows instead of failing")
    parser.add_argument("--int8", action="store_true", help="quantize large layers to int8 for faster scoring")
    add_device_option(parser)
    add_allow_code_option(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def _add_file_scoring_arguments(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(registry=None)
    add_model_arguments(parser)
    parser.add_argument("data", metavar="in", help="file, folder or table with the feature columns used in training")
    parser.add_argument("out", help="output file, such as a.csv, a folder to write in parallel, or a table")
    add_reader_options(parser)
    parser.add_argument("--keep", type=parse_columns, metavar="A,B", help="input columns to copy (default: all)")
    parser.add_argument("--prediction", default="prediction", metavar="NAME", help="name of the prediction column")
    parser.add_argument(
        "--probability", default="probability", metavar="NAME", help="name of the probability column; '' omits it"
    )
    parser.add_argument(
        "--prediction-probability",
        metavar="NAME",
        help="name of the column for the predicted class's probability; '' omits it (default: prediction_probability "
        "in files, omitted in tables)",
    )
    parser.add_argument(
        "--class-probabilities", action="store_true", help="add a column probability_CLASS for each class or tag"
    )
    parser.add_argument("--embeddings", action="store_true", help="write the column embedding instead of predictions")
    parser.add_argument("--chunk", metavar="COLUMN", help="split this column's long texts, and score each window")
    parser.add_argument("--overlap", type=int, default=0, metavar="N", help="tokens that a window may repeat")
    parser.add_argument("--chunk-length", type=int, default=0, metavar="N", help="most tokens in a window")
    parser.add_argument("--chunk-prefix", default="", metavar="TEXT", help="prefix of the columns chunk, start and end")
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


def _parse_levels(text: str) -> list[float]:
    try:
        return [float(part) for part in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"must be numbers such as 0.1,0.9; got {text!r}") from None


def _add_registry_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--registry", required=True, help="registry folder (registry.path in the configuration)")
    parser.add_argument("--name", required=True, help="model name (registry.name in the configuration)")
    parser.add_argument("--as-of", required=True, metavar="PARTITION", help="partition to score")
    parser.add_argument("--version", metavar="N", help="version to score with (default: the one in production)")
    add_lake_options(parser)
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
    if args.future and is_within(args.future, args.out):
        raise ConfigError(f"Writing to {args.out} would delete {args.future}. Choose another output path.")
    print(_score_files(args) if args.registry is None else _score_lake_partition(args))
    return 0


def _score_files(args: argparse.Namespace) -> str:
    for source in (args.model,) if is_within(args.out, args.data) or args.partition_by else (args.model, args.data):
        if is_within(source, args.out):
            raise ConfigError(f"Writing to {args.out} would delete {source}. Choose another output path.")
    extension = posixpath.splitext(args.out)[1].lower()
    if extension[1:] in NOT_ON_SPARK and (not args.output_format or os.path.isfile(args.out)):
        raise ConfigError(
            f"Predictions cannot be written as {extension} files; got {args.out}. Choose a folder, or a path that ends "
            "in .csv, .parquet or .json."
        )
    if not args.chunk and (args.overlap or args.chunk_length or args.chunk_prefix):
        raise ConfigError("--overlap, --chunk-length and --chunk-prefix need the column to split. Add --chunk COLUMN.")
    if args.chunk and replaces_input(args.data, args.out):
        raise ConfigError(f"With --chunk, writing to {args.out} would replace the texts. Choose another output path.")
    output = _choose_output(args)
    on_spark = is_spark_requested(args.master) or has_url([args.model]) or needs_spark_to_write(output)
    if not on_spark:
        output.check_can_write()
        on_spark = needs_spark_to_read(args.data, args.format, args.option)
    spark = start_session("sparkdl predict", args.master) if on_spark else None
    model = open_model(args.model, args.features)
    if args.chunk and len(model.data.spec.features) == 1:
        model, _ = bind_columns(model, None, [args.chunk])
    model = bind_to_files(model, args, spark)
    model = move_model(model.quantized() if args.int8 else model, args.device)
    model = model.with_invalid_rows_allowed() if args.skip_invalid else model
    score = _score_histories if model.bound_task.reads_histories else _score_rows
    score(args, model, output, spark)
    return f"predictions: {args.out}"


def _score_histories(
    args: argparse.Namespace, model: sparkdl.TrainedModel, output: PredictionOutputOptions, spark: SparkSession | None
) -> None:
    if args.chunk:
        raise ConfigError("--chunk needs a pretrained model that reads texts; got a model of histories. Remove it.")
    if replaces_input(args.data, args.out):
        raise ConfigError(f"Writing to {args.out} would replace the input. Choose another output path.")
    if spark is not None:
        output = _choose_output(args, spark)
    predict_histories(args, model, output, on_spark=spark is not None)


def _score_rows(
    args: argparse.Namespace, model: sparkdl.TrainedModel, output: PredictionOutputOptions, spark: SparkSession | None
) -> None:
    unseen = _score_without_spark(args, model, output) if spark is None else None
    if unseen is None:
        unseen = _score_on_spark(args, model, spark or start_session("sparkdl predict", args.master))
    for column, fraction in unseen.items():
        if fraction:
            inform(log, UNSEEN_WARNING, column, 100 * fraction)


def _choose_output(args: argparse.Namespace, spark: SparkSession | None = None) -> PredictionOutputOptions:
    """Choose the format by --output-format, or else by the suffix. Only Spark can look at a URL or a catalog."""
    output = PredictionOutputOptions(
        args.out, args.output_format or "parquet", args.output_option, args.keep, args.partition_by, args.overwrite
    )
    if args.output_format or (inferred := parse_output_suffix(args.out)) is None:
        return output
    if not args.out.lower().endswith(ORIGINAL_SUFFIXES) and _keeps_format(output, spark):
        return output
    file_format, options = inferred
    options = merge_options(options, output.options)
    return replace(output, format=file_format, options=options, single_file=not args.partition_by)


def _keeps_format(output: PredictionOutputOptions, spark: SparkSession | None) -> bool:
    """Return whether the output exists as a table or as a Parquet folder."""
    if spark is not None and output._find_table(spark) is not None:
        return True
    is_url = has_url([output.path])
    if (spark is None and is_url) or not is_parquet_folder(output.path):
        return False
    if spark is None or is_url:  # else the call without Spark has warned
        inform(log, "%s stays a Parquet folder. Delete it to get the format that its suffix names", redact(output.path))
    return True


def _score_without_spark(
    args: argparse.Namespace, model: sparkdl.TrainedModel, output: PredictionOutputOptions
) -> dict[str, float] | None:
    """Write the predictions and return the fractions of unseen categories, or return None if the input needs Spark."""
    source = DataFiles(args.data, args.format, args.option)
    in_place = replaces_input(args.data, args.out)
    with pin_job(output, None, [args.data], args.option, in_place=in_place) as pins:
        target = CopyTarget(output.format.lower(), replaces_input=in_place)
        files = model.bound_task.open_local_files(model.data, source, target)
        if files is None:
            return None
        pins.verify_input()
        files.require_columns(model.data.scoring_spec.required_columns, args.data)
        if in_place:
            output = keep_input(output, list(map_copied_columns(files.schema.names)), files.choices)
        elif output.single_file:
            require_other_file(output, args.data, (file.path for file in files.data_files))
        if args.chunk:
            from sparkdl.cli._chunks import chunk_files

            files, output = chunk_files(args, model, files, output)
        scorer = _create_scorer(args, model, files.schema.names, is_table=False)
        return write_local_predictions(scorer, files, output, pins, job=_describe_job(args, scorer))


def _describe_job(args: argparse.Namespace, scorer: Scorer) -> ScoringJob:
    options = (args.int8, args.skip_invalid, args.embeddings, args.top_k, args.target, args.baseline)
    columns = [scorer.outputs.get_column_name(key) for key in scorer.arrow_schema.names]
    return ScoringJob(args.data, (*options, *scorer.arrow_schema.names, *columns))


def _score_on_spark(args: argparse.Namespace, model: sparkdl.TrainedModel, spark: SparkSession) -> dict[str, float]:
    from sparkdl.api.inference.spark import transform
    from sparkdl.cli.predicting import read_with_training_schema, write_predictions
    from sparkdl.lake.output.copies import CopiedColumns
    from sparkdl.lake.output.resuming import ResumableScoring
    from sparkdl.read.spark.files import get_saved_reader_settings
    from sparkdl.read.spark.image_files import CONTENT_KEY

    output = _choose_output(args, spark)
    in_place = _is_in_place(args, spark)
    table = output._find_table(spark)
    is_table = table is not None or output.format.lower() not in FILES
    with pin_job(output, table, [args.data], args.option, in_place=in_place) as pins:
        copies = CopiedColumns.find(spark, table, output.path, output.format.lower(), output.partition_by)
        target = replace(copies.target, replaces_input=replaces_input(args.data, args.out), kept=output.keep)
        rows = read_with_training_schema(model.data, spark, args.data, args.format, args.option, _copies=target)
        pins.verify_input()
        if args.chunk:
            from sparkdl.cli._chunks import chunk_rows

            rows, output = chunk_rows(args, model, rows, output)
        scorer = _create_scorer(args, model, rows.columns, is_table=is_table)
        if in_place and table is not None and table.format == "iceberg":
            rows = _drop_empty_output_columns(rows, scorer)

        def score(part: DataFrame, split: bool = True) -> DataFrame:
            return transform(part, scorer, split=split, vectors=False).drop(UNSEEN_COLUMN)

        scored = score(rows, split=not scorer.row_cost.is_expensive)  # `ResumableScoring` splits those rows
        inputs = list(map_copied_columns(rows.columns))
        if output.keep is None:  # the paths identify the images of a folder
            images = {field.name for field in rows.schema if CONTENT_KEY in field.metadata}
            output = replace(output, keep=[name for name in inputs if name not in images])
        choices = get_saved_reader_settings(rows) if target.replaces_input else None
        if target.replaces_input:
            output = keep_input(output, inputs, choices, on_spark=True)
        elif output.single_file:
            require_other_file(output, args.data, map(unquote, rows.inputFiles()))
        written = select_output_columns(list(map_copied_columns(scored.columns)), inputs, output)
        copies = copies.fit(rows, scored, written)
        unseen = model.measure_unseen_categories(rows)
        header = {} if choices is None or output.partition_by else choices.detected.get("header", {})

        def copy(part: DataFrame) -> DataFrame:
            return copies.select(part, header)

        with ResumableScoring(
            _describe_job(args, scorer), scorer, score, output.path, table, output.options
        ) as scoring:
            write_predictions(
                copy(scored),
                [header.get(name, name) for name in inputs],
                replace(output, keep=None) if header else output,
                input_rows=copy(rows),
                in_place=in_place,
                compute=(lambda: copy(scoring.run(rows, scored))) if scorer.row_cost.is_expensive else None,
                _pins=pins,
            )
    return unseen


def _drop_empty_output_columns(rows: DataFrame, scorer: Scorer) -> DataFrame:
    """Drop the prediction columns of `rows` that are entirely null.

    Iceberg adds new columns in a separate commit, so a write that failed with a conflict can leave them behind.
    """
    from sparkdl.read.spark.columns import quote_column

    names = {*map(scorer.outputs.get_column_name, scorer.arrow_schema.names)}.intersection(rows.columns)
    return rows.drop(*(name for name in names if rows.where(quote_column(name).isNotNull()).isEmpty()))


def _create_scorer(
    args: argparse.Namespace, model: sparkdl.TrainedModel, inputs: Sequence[str], *, is_table: bool
) -> Scorer:
    """Return the model's scorer with the output columns that the options select."""
    if args.quantiles or args.mean or args.future:
        raise ConfigError("--quantiles, --mean and --future apply only to a forecaster. Remove them.")
    if args.embeddings:
        if args.attributions or args.top_k or args.class_probabilities:
            raise ConfigError("--embeddings replaces the predictions. Remove the options that add to them.")
        name = "embedding" if args.prediction == "prediction" else args.prediction
        return create_extractor(model.to_layers("--embeddings").scorer, OutputColumns(name, "", unseen=UNSEEN_COLUMN))
    scorer = model.scorer
    confidence = args.prediction_probability
    if confidence is None:
        # A table has a fixed schema, and a column that was not asked for must not cause a name clash.
        confidence = f"{args.prediction}_probability"
        is_taken = confidence.lower() in map(str.lower, [*inputs, args.probability])
        if is_table or is_taken or not (args.prediction and args.probability):
            confidence = ""
    spans = f"{args.prediction}_spans" if "spans" in map(str.lower, inputs) else "spans"  # a tagger's label, often
    labels = scorer.output_labels if args.class_probabilities else ()
    outputs = OutputColumns(
        args.prediction,
        args.probability,
        unseen=UNSEEN_COLUMN,  # silences the warning of each task; the totals are logged once
        top_k=args.top_k,
        attributions="attributions" if args.attributions else "",
        explainer=Explainer.create(scorer, args.baseline, args.target, PERMUTATIONS) if args.attributions else None,
        prediction_probability=confidence,
        class_probabilities=name_label_columns(args.probability or "probability", labels),
        spans=spans,
    )
    return replace(scorer, outputs=outputs.avoid_flag_clash(inputs))


def _is_in_place(args: argparse.Namespace, spark: SparkSession) -> bool:
    """Return whether the output is the input. Raise ConfigError if replacing the input would lose or hide rows."""
    from sparkdl.read.spark.location import find_catalog_table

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
    registry = Registry.at(args.registry, args.name)
    outputs = {"top_k": args.top_k, "quantiles": args.quantiles or (), "mean": args.mean}
    model = ServedModel(registry, args.int8, args.skip_invalid, version=args.version, device=args.device, **outputs)
    future = None
    if args.future:
        from sparkdl.cli.predicting import read_with_training_schema

        info = model.load_production_model()[1].data
        options = {name: value for name, value in args.lake_option.items() if name == "encoding"}
        future = read_with_training_schema(info, spark, args.future, options=options)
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
        future=future,
    )
    if rows is None:
        return f"{args.out} already has predictions for {args.as_of} from version {version}. Nothing was written."
    return f"{rows:,} rows of {args.as_of}, scored with version {version}: {args.out}"
