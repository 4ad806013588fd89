"""Compare models in one HTML report: learning curves, final metrics and the hyperparameters that differ.

  sparkdl report tuned base --data test.csv

With --data, it also prints the models' metrics on those rows, and their differences from the first with 95 % intervals.
"""

from __future__ import annotations

import argparse
import posixpath
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import sparkdl
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.api.inspection.comparison import load_comparable_models
from sparkdl.api.inspection.report import ModelReport, is_report
from sparkdl.cli._engine import has_url, is_spark_requested
from sparkdl.cli._models import bind_to_files, open_model
from sparkdl.cli._output_files import check_output_file
from sparkdl.cli.command import (
    add_allow_code_option,
    add_master_option,
    add_overwrite_option,
    add_reader_options,
    create_parser,
    import_allowed_modules,
    start_session,
)
from sparkdl.cli.commands.evaluate import _open_data
from sparkdl.dashboard.page import extract_embedded_report_data
from sparkdl.errors import ConfigError
from sparkdl.storage.location import REPORT_FILE

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

# The checksums of equal rows also differ if the models read other columns.
VALIDATION_NOTE = "The fits had different validation rows or columns, so their validation metrics may mislead."


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl report`."""
    parser = create_parser(__doc__, prog="sparkdl report")
    parser.add_argument("models", nargs="+", metavar="MODEL", help="model folder or report.html file")
    parser.add_argument("--output", default="report.html", metavar="FILE", help="file to write (default: report.html)")
    add_overwrite_option(parser)
    parser.add_argument("--data", metavar="TEST", help="file, folder or table of labeled rows to compare the models on")
    parser.add_argument("--label", metavar="COLUMN", help="label column of --data (default: the one in training)")
    add_reader_options(parser)
    add_allow_code_option(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Write the report and print its path."""
    import_allowed_modules(args.allow_code)
    on_spark = args.data is not None and (is_spark_requested(args.master) or has_url(args.models))
    spark = start_session("sparkdl report", args.master) if on_spark else None
    files = resolve_filesystem(args.output)
    inputs = [args.data, *args.models, *map(_locate_report, args.models)]
    check_output_file(files, "--output", args.output, is_report, overwrite=args.overwrite, inputs=inputs)
    tables, notes = ({}, []) if args.data is None else _compare_on_data(args, spark)
    fits: list[dict[str, Any]] = []
    for path in args.models:
        fits += [{**fit, "name": _derive_model_display_name(path)} for fit in _read_training_runs_from_report(path)]
    if _differ_in_validation_rows(fits):
        notes.append(VALIDATION_NOTE)
        if not tables:
            print(f"{VALIDATION_NOTE} Pass --data TEST to compare the models on the same rows.")
    comparison = {"tables": list(tables.items()), "notes": notes} if tables or notes else None
    report = ModelReport(tuple({**fit, "number": i} for i, fit in enumerate(fits, 1)), comparison=comparison)
    report.save(args.output, overwrite=args.overwrite)
    print(f"report: {args.output}")
    return 0


def _compare_on_data(args: argparse.Namespace, spark: SparkSession | None) -> tuple[dict[str, Any], list[str]]:
    """Print the comparison of the models on --data, and return its tables and notes."""
    if len(args.models) < 2 or any(path.endswith(".html") for path in args.models):
        raise ConfigError(f"--data needs two or more model folders; got {args.models}. Pass those, or omit --data.")
    named = {_derive_model_display_name(path): path for path in args.models}
    paths = named if len(named) == len(args.models) else dict(zip(args.models, args.models, strict=True))
    models = load_comparable_models({name: open_model(path, None) for name, path in paths.items()}, args.label)
    models = {name: bind_to_files(model, args, spark) for name, model in models.items()}
    comparison = sparkdl.compare(models, _open_data(args, next(iter(models.values())), spark))
    print(f"{comparison}\n")
    return comparison.format_tables(), list(comparison.notes)


def _differ_in_validation_rows(fits: Sequence[dict[str, Any]]) -> bool:
    described = [(fit.get("about") or {}).get("data", {}) for fit in fits]
    validated = [data for data in described if data.get("validation_rows")]
    checksums = {data.get("validation_checksum") for data in validated} - {None, ""}  # older reports have none
    return len(checksums) > 1 or len({data["validation_rows"] for data in validated}) > 1


def _locate_report(path: str) -> str:
    return path if path.endswith(".html") else posixpath.join(path, REPORT_FILE)


def _read_training_runs_from_report(path: str) -> list[dict[str, Any]]:
    page = _locate_report(path)
    files = resolve_filesystem(page)
    if not files.exists(page):
        return [dict(fit) for fit in open_model(path, None).report().fits]
    try:
        return list(extract_embedded_report_data(files.read_bytes(page).decode())["fits"])
    except ValueError as e:
        raise ConfigError(f"Cannot read {page}: {e}. Pass a model folder or its report.html.") from e


def _derive_model_display_name(path: str) -> str:
    """Derive a display name from a model path, for example "digits" from out/digits/model."""
    parts = [part for part in path.split("/") if part not in ("", ".", "..", "model", REPORT_FILE)]
    return parts[-1] if parts else path
