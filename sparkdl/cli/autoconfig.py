"""Infer a training configuration from a data file, for `sparkdl init` and `sparkdl train --data`."""

from __future__ import annotations

import argparse
import json
import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from importlib.resources import files
from typing import TYPE_CHECKING, Any

import jinja2
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.cli._image_columns import DEFAULT_ENCODER, find_image_columns, holds_masks, shorten_binary_columns
from sparkdl.cli.command import add_reader_options, parse_columns
from sparkdl.config import DataConfig
from sparkdl.credentials import redact
from sparkdl.data import DataFiles
from sparkdl.data.io.arrow import fits_int64, get_logical_type, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.names import match_batch
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import SEGMENTATION
from sparkdl.data.tabular.column_types import infer_column_kind, kind_to_json
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.tabular.string_columns import (
    LEVELS,
    MAX_CODES,
    MIN_CODE_DIGITS,
    PERIOD,
    choose_kind,
    choose_unit,
    examine_strings,
    is_formatted,
)
from sparkdl.data.text.detection import detect_text_or_sparse_vector
from sparkdl.errors import DataError
from sparkdl.tasks.inference import MAX_TEXT_LABELS, infer_task
from sparkdl.tasks.registry import APPLICATIONS, TASKS
from sparkdl.versions import to_arrow, tomllib

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


log = logging.getLogger(__name__)

UNLABELED_TASKS = tuple(app.name for app in APPLICATIONS if app.reads_unlabelled_rows)
SAMPLE_ROWS = 1000
MAX_LIST_LENGTH = 200
MAX_CODE_RATIO = 100  # of the largest code to the smallest, which may have lost a leading zero
# What a row index is called once it has been saved, or read back and saved again.
FIRST_UNNAMED = r"Unnamed(: |\.\.|_+)0(\.\d+)*|row\.?names"
INDEX_NAME = r"index|level_0|Unnamed: \d+|\.\.\.\d+"
DEFAULT_NAME = r"X1?(\.\d+)?|V1|Column1|Index"


@dataclass(frozen=True)
class InferredConfig:
    """A configuration inferred from data.

    Attributes:
        data: Paths, reader options and label.
        features: Column type of each feature, as in [data.columns]. The kind "array" marks a single array feature.
        skipped: Reason for leaving out each remaining column.
        regression: Whether the label is a regression target.
        multilabel: Whether the label is a list of tags or several 0/1 columns.
        ambiguous: Numeric features that may be codes.
        network: "anomaly" or "autoencoder" for a task without a label.
        task: The name of a task that no loss implies.
    """

    data: DataConfig
    features: dict[str, dict[str, Any]]
    skipped: dict[str, str]
    regression: bool
    multilabel: bool = False
    ambiguous: tuple[str, ...] = field(default=(), kw_only=True)
    network: str | None = field(default=None, kw_only=True)
    task: str | None = field(default=None, kw_only=True)

    def to_toml(self) -> str:
        """Render the configuration as commented TOML, with credentials masked."""
        environment = jinja2.Environment(trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined)
        environment.filters["toml"] = lambda value: json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
        template = (files("sparkdl.cli") / "templates" / "config.toml.jinja").read_text("utf-8")
        return environment.from_string(template).render(vars(self) | redact({"options": dict(self.data.options)}))

    def to_dict(self) -> dict[str, Any]:
        """Return the inferred configuration as a dict of sections, with credentials masked."""
        return tomllib.loads(self.to_toml())


def add_data_options(parser: argparse.ArgumentParser, *, required: bool) -> None:
    """Add the command-line options for training data. If `required`, `--data` is mandatory."""
    parser.add_argument(
        "--data", required=required, metavar="PATH", help="training data: a file, a folder, or a table's path or name"
    )
    parser.add_argument(
        "--label",
        action="append",
        metavar="COLUMN",
        help="column to predict; may be repeated (default for a folder of images: the subfolders)",
    )
    parser.add_argument("--test", metavar="PATH", help="test data, evaluated once after training")
    parser.add_argument(
        "--features", type=parse_columns, default=(), metavar="A,B", help="feature columns (default: all others)"
    )
    parser.add_argument(
        "--exclude", type=parse_columns, default=(), metavar="A,B", help="columns to leave out, such as ids"
    )
    parser.add_argument(
        "--task",
        choices=("classification", "regression", SEGMENTATION, *UNLABELED_TASKS),
        help=f"default: inferred from the label; {', '.join(UNLABELED_TASKS)} need no label",
    )
    add_reader_options(parser)


def needs_label(args: argparse.Namespace) -> bool:
    """Return whether the task that `--task` names, or else the inferred one, needs `--label`."""
    return args.task not in UNLABELED_TASKS


def infer_config(
    args: argparse.Namespace,
    spark: SparkSession | None,
    data: DataConfig,
    *,
    earlier_features: Sequence[str] | None = None,
) -> InferredConfig:
    """Infer the feature columns and the task, such as classification or regression, from the training data.

    The options `--features`, `--exclude` and `--task` override what is inferred. `earlier_features` are those of an
    earlier release's checkpoint. Only local columns of numbers or strings are added to them, because that release may
    have skipped any other column.

    Raises:
        DataError: If a named column is missing, or no column can be used as a feature.
    """
    sample, labels = _read_sample_rows_and_labels(spark, data)
    label = data.spec.label_name
    spec = data.spec
    sample = match_batch(sample, [*spec.required_columns, *args.features, *args.exclude])
    require_columns_exactly_once([*args.features, *args.exclude], sample.column_names)
    excluded = {*spec.label_columns, spec.weight, spec.valid_column, *args.exclude}
    names = [name for name in args.features or sample.column_names if name not in excluded]
    unlabeled = None if needs_label(args) else TASKS[args.task]
    features = {}
    skipped = {}
    has_masks = args.task == SEGMENTATION or (not args.task and holds_masks(sample, label, data.train or ""))
    images = find_image_columns(sample, names, data.train or "", are_requested=bool(args.features) or has_masks)
    added = set() if earlier_features is None or args.features else {*names} - {*earlier_features}
    if spark is None:  # every release has read these, while Spark's reader missed the columns that a first file lacks
        added -= {f.name for f in sample.schema if is_number(f.type) or is_text(f.type)}
    for name in names:
        column_type = _infer_column_type(name, sample[name], is_only_feature=len(names) == 1)
        kind = "image" if name in images else column_type and column_type["kind"]
        if unlabeled is not None and kind not in (None, *unlabeled.feature_kinds):
            skipped[name] = f"the task {args.task} takes only the kinds {', '.join(unlabeled.feature_kinds)}"
        elif name in images and images[name] is None:
            features[name] = {"kind": "image", "encoder": DEFAULT_ENCODER}
        elif not args.features and (reason := images.get(name)):
            skipped[name] = reason
        elif column_type is None:
            skipped[name] = (
                "all its values are missing" if sample[name].type == pa.null() else "its type is not supported"
            )
        elif not args.features and _is_autogenerated_column_name(name) and not _is_autogenerated_column_name(label):
            skipped[name] = "it has no header and may be a row index"
        elif not args.features and len(names) > 1 and _is_saved_index(name, sample[name]):
            skipped[name] = "it is a row index that pandas or R has saved"
        elif name in added:
            skipped[name] = "the checkpoint was trained without it"
        else:
            features[name] = column_type
    for name, reason in skipped.items():
        if args.features:
            raise DataError(
                f"Column {name!r} ({sample[name].type}) cannot be a feature: {reason}. Remove it from --features."
            )
        log.warning("column %r (%s) is not used: %s", name, sample[name].type, reason)
    if not features:
        raise DataError(
            f"{data.train} has no usable feature besides the label {label!r}. Features must be numbers, strings, "
            "timestamps, lists or images."
        )
    if unlabeled is not None:
        features |= unlabeled.suggest_column_kinds(list(features))
        return InferredConfig(data, features, skipped, regression=False, network=unlabeled.network, task=unlabeled.name)
    pictures = {name: column for name, column in features.items() if column["kind"] == "image"}
    if args.task == SEGMENTATION or (pictures and has_masks):
        pictures = pictures or features
        skipped |= {name: "segmentation reads only the images" for name in features if name not in pictures}
        return InferredConfig(data, pictures, skipped, regression=False, task=SEGMENTATION)
    task = infer_task(spec, get_logical_type(sample[spec.label_columns[0]].type), labels, args.task)
    ambiguous = tuple(name for name in features if _may_hold_codes(name, sample[name]))
    return InferredConfig(data, features, skipped, not task.is_classification, task.has_tags, ambiguous=ambiguous)


def _may_hold_codes(name: str, values: pa.ChunkedArray) -> bool:
    """Return whether numbers look like postal codes or customer numbers: many long integers of similar length."""
    if not (pa.types.is_integer(values.type) or pa.types.is_floating(values.type)) or IDENTIFIER_NAME.search(name):
        return False
    x = values.drop_null().unique().cast(pa.float64(), safe=False).to_numpy()
    x = x[~np.isnan(x)]
    if len(x) <= MAX_CODES or (x != np.floor(x)).any():
        return False
    return bool(x.min() >= 10 ** (MIN_CODE_DIGITS - 1) and x.max() < MAX_CODE_RATIO * x.min())


def _read_sample_rows_and_labels(
    spark: SparkSession | None, data: DataConfig
) -> tuple[pa.Table, Iterable[Sequence[Any]]]:
    """Return the first rows, and a lazy iterable over batches of distinct labels from the whole data set.

    The first rows alone would misjudge the task when a file is sorted by its label.
    """

    path = data.train or ""
    labels = data.spec.label_columns
    if spark is None:
        source = open_file_dataset(DataFiles(path, data.format, data.options), expected_columns=labels)
        require_columns_exactly_once(labels, match_batch(source.schema.empty_table(), labels).column_names)
        first = next((batch for batch in source.batches() if batch.num_rows), None)
        sample = source.schema.empty_table() if first is None else pa.Table.from_batches([first[:SAMPLE_ROWS]])
        batches = (match_batch(batch, labels) for batch in source.batches())
        return sample, (pc.unique(batch[label]).to_pylist() for batch in batches for label in labels)
    from sparkdl.data.spark.columns import match_columns, quote_column
    from sparkdl.data.spark.files import read_files
    from sparkdl.data.spark.hadoop_fs import to_spark_url

    rows = read_files(spark, to_spark_url(path, spark), data.format, data.options, expected_columns=labels)
    rows = match_columns(rows, labels)
    require_columns_exactly_once(labels, rows.columns)

    def collect_distinct_labels() -> Iterable[Sequence[Any]]:
        for label in labels:
            distinct = rows.select(quote_column(label).alias("label")).dropna().distinct()
            yield [row[0] for row in distinct.limit(MAX_TEXT_LABELS).collect()]

    return to_arrow(shorten_binary_columns(rows).limit(SAMPLE_ROWS)), collect_distinct_labels()


def _is_autogenerated_column_name(column: str) -> bool:
    return re.fullmatch(r"_c\d+|__index_level_\d+__", column) is not None


def _is_saved_index(name: str, values: pa.ChunkedArray) -> bool:
    """Return whether a column has the name that pandas or R gives a row index, and the values of one."""
    is_scalar = is_number(values.type) or is_text(values.type)
    is_unique = is_scalar and len(values.drop_null().unique()) == len(values) > 1
    if not is_unique or re.fullmatch(FIRST_UNNAMED, name):
        return is_unique
    if not pa.types.is_integer(values.type):
        return False
    if re.fullmatch(INDEX_NAME, name):
        return True
    # A real column may have such a name too, so it must count the rows.
    return bool(re.fullmatch(DEFAULT_NAME, name)) and values.to_pylist() in (
        list(range(first, first + len(values))) for first in (0, 1)
    )


def _infer_column_type(name: str, values: pa.ChunkedArray, *, is_only_feature: bool) -> dict[str, Any] | None:
    """Infer a column's feature type, such as {"kind": "category"}. Return None if it cannot be a feature."""
    if detected := detect_text_or_sparse_vector(values):
        return {"kind": kind_to_json(detected)["kind"]}
    strings = values.combine_chunks()
    is_formatted_text = is_text(values.type) and is_formatted(name, strings, ())
    if is_formatted_text and (parsed := choose_kind(name, examine_strings(strings, ()), None)):
        return {"kind": kind_to_json(parsed)["kind"]}
    if is_text(values.type) and (unit := choose_unit(name, strings, ())) not in ("", LEVELS):
        return {"kind": "time" if unit == PERIOD else "number"}
    dtype = get_logical_type(values.type)
    if is_only_feature and is_ml_vector_type(dtype):
        return {"kind": "array"}
    if is_list(dtype) and (is_number(element := get_logical_type(dtype.value_type)) or is_text(element)):
        lengths = pc.min_max(pc.list_value_length(values)).as_py()
        if is_only_feature and is_number(element) and lengths["min"] == lengths["max"]:
            return {"kind": "array"}
        kind = "categories" if is_text(element) or fits_int64(element) else "sequence"
        return {"kind": kind, "length": min(lengths["max"] or 1, MAX_LIST_LENGTH)}
    try:
        return {"kind": kind_to_json(infer_column_kind(name, dtype))["kind"]}
    except DataError:
        return None
