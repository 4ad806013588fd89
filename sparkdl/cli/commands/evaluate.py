"""Print the loss and metrics of a trained model on labeled data.

  sparkdl evaluate model test.csv --importance
  sparkdl evaluate --registry REGISTRY --name NAME test.csv
  sparkdl evaluate --registry REGISTRY --name NAME --as-of PARTITION

The other forms evaluate the production version, on the data or on its lake's latest partition with complete labels.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import sparkdl
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.cli._engine import has_url, is_spark_requested, needs_spark_to_read
from sparkdl.cli._models import add_device_option, add_model_arguments, bind_to_files, move_model, open_model
from sparkdl.cli._output_files import check_output_file
from sparkdl.cli.command import (
    add_allow_code_option,
    add_lake_options,
    add_master_option,
    add_overwrite_option,
    add_reader_options,
    create_parser,
    import_allowed_modules,
    start_session,
)
from sparkdl.data import DataFiles
from sparkdl.storage.outputs import write_file
from sparkdl.storage.records import encode_json, is_metrics_file
from sparkdl.tasks.registry import get_task

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl evaluate`."""
    parser = create_parser(__doc__, prog="sparkdl evaluate")
    data_help = "file, folder or table with the feature and label columns used in training"
    uses_registry = any(argument.startswith("--registry") for argument in argv)
    if uses_registry:
        parser.add_argument("--registry", required=True, help="registry folder (registry.path in the configuration)")
        parser.add_argument("--name", required=True, help="model name (registry.name in the configuration)")
        parser.add_argument("--version", metavar="N", help="version to evaluate (default: the one in production)")
        parser.add_argument("data", nargs="?", help=data_help)
        parser.add_argument(
            "--as-of", metavar="PARTITION", help="evaluate on the lake instead: on this partition, less its label delay"
        )
        add_lake_options(parser)
    else:
        parser.set_defaults(registry=None, as_of=None)
        add_model_arguments(parser)
        parser.add_argument("data", help=data_help)
    parser.add_argument(
        "--label", metavar="COLUMN", help="label column, or that of known anomalies (default: as trained)"
    )
    parser.add_argument("--importance", action="store_true", help="also print permutation feature importance")
    parser.add_argument(
        "--calibration", action="store_true", help="also print calibration and thresholds (binary classification)"
    )
    parser.add_argument("--json", metavar="FILE", help="also write the results to this JSON file")
    add_overwrite_option(parser)
    add_reader_options(parser)
    add_device_option(parser)
    add_allow_code_option(parser)
    add_master_option(parser)
    args = parser.parse_args(argv)
    if (args.data is None) == (args.as_of is None):
        parser.error("give either the data or --as-of")
    if uses_registry and args.as_of is None and (args.lake or args.lake_sql or args.lake_option):
        parser.error("--lake, --lake-sql and --lake-option need --as-of")
    return args


def run(args: argparse.Namespace) -> int:
    """Evaluate the model and print one metric per line."""
    on_spark = is_spark_requested(args.master) or has_url([args.registry or args.model, args.json])
    spark = start_session("sparkdl evaluate", args.master) if on_spark or args.as_of is not None else None
    if args.json is not None:
        files = resolve_filesystem(args.json)
        inputs = (args.data, args.model) if args.registry is None else (args.data, args.registry, args.lake)
        check_output_file(files, "--json", args.json, is_metrics_file, overwrite=args.overwrite, inputs=inputs)
    import_allowed_modules(args.allow_code)
    if args.registry is None:
        model = bind_to_files(_load_model(args.model, args.label, args.features), args, spark)
        _report(args, model, _open_data(args, model, spark))
        return 0
    from sparkdl.lake import Registry

    registry = Registry.at(args.registry, args.name)
    version = registry.require_production_version() if args.version is None else registry.version(args.version)
    model = _load_model(version.model_path, args.label)
    if args.as_of is None:
        _report(args, model, _open_data(args, model, spark), version=version.name)
        return 0
    from sparkdl.lake.serving import open_labeled_partition

    assert spark is not None
    lake = {"lake": args.lake, "lake_options": args.lake_option, "lake_sql": args.lake_sql}
    with open_labeled_partition(spark, registry, version, model, args.as_of, **lake) as (partition, rows):
        _report(args, model, rows, version=version.name, partition=partition)
    return 0


def _load_model(path: str, label: str | None, features: Sequence[str] | None = None) -> sparkdl.TrainedModel:
    model = open_model(path, features)
    return model if label is None else model._with_label(label)


def _open_data(args: argparse.Namespace, model: sparkdl.TrainedModel, spark: SparkSession | None) -> Any:
    files = DataFiles(args.data, args.format, args.option)
    is_local = spark is None and not needs_spark_to_read(args.data, args.format, args.option)
    if is_local and get_task(model.data).open_local_files(model.data, files, None):
        return files
    from sparkdl.cli.predicting import read_with_training_schema

    spark = spark or start_session("sparkdl evaluate", args.master)
    return read_with_training_schema(model.data, spark, args.data, args.format, args.option)


def _report(args: argparse.Namespace, model: sparkdl.TrainedModel, data: Any, **origin: str) -> None:
    model = move_model(model, args.device)
    metrics = model.evaluate(data)
    for name, text in origin.items():
        print(name, text)
    for name, value in metrics.items():
        print(f"{name} {value:.6g}" if isinstance(value, float) else f"{name} {json.dumps(value)}")
    for name in ("importance", "calibration"):
        if getattr(args, name):
            analysis = getattr(model, name)(data)
            print(f"\n{analysis}")
            metrics[name] = analysis.to_json()
    if args.json is not None:
        content = encode_json(metrics | origin)
        write_file(resolve_filesystem(args.json), args.json, content, is_metrics_file, overwrite=args.overwrite)
