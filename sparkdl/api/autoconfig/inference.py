"""Inference of a configuration from opened data: sample the rows, profile the columns, and choose the settings."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from sparkdl.api.autoconfig.choice import ESTIMATOR, Door, choose
from sparkdl.api.autoconfig.config import InferredConfig
from sparkdl.api.autoconfig.features import order_texts
from sparkdl.api.autoconfig.label_detection import detect_task
from sparkdl.api.autoconfig.labels import infer_task
from sparkdl.api.autoconfig.look_alikes import review_integer_lists
from sparkdl.api.autoconfig.profile import ColumnProfile, profile_columns
from sparkdl.api.autoconfig.sampling import (
    count_rows,
    iterate_distinct_labels,
    list_leaves,
    read_sample,
    sample_and_profile,
)
from sparkdl.api.autoconfig.selection import Selection
from sparkdl.api.sources import get_file_formats, is_spark_frame
from sparkdl.api.training.hints import ColumnHints
from sparkdl.config import DataConfig
from sparkdl.config.choices import DEFAULT
from sparkdl.data.io.arrow import get_logical_type, is_list, is_number, is_text
from sparkdl.data.names import match_batch, select_sources
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.tasks import Task

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

log = logging.getLogger(__name__)


def infer_config(rows: Any, data: DataConfig, given: Selection, door: Door) -> tuple[InferredConfig, ColumnHints]:
    """Infer the configuration for a DataFrame, an Arrow table or files. Also return the column hints for the fit.

    Raises:
        ConfigError: If the network that the user has named cannot read the columns.
        DataError: If a named column is missing, or no column can be used as a feature.
    """
    spec = data.spec
    path = data.train or ""
    sample = read_sample(rows, spec.label_columns)
    if not sample.num_rows:
        raise DataError(f"{path or 'The data'} must have rows; got no rows. Check the path and any row filter.")
    sample, names = _list_candidates(sample, data, given, door)
    columns = _review_lists(profile_columns(sample, names, rows, path), lambda: sample, spec, given)
    has_images = any(column.holds in ("images", "image paths", "image ids") for column in columns)
    given = detect_task(sample, spec, names, given, has_images=has_images, path=path)
    columns = list(order_texts(columns, list(get_file_formats(rows)), given))
    if given.earlier_features is not None and not is_spark_frame(rows):
        # Every release has read these, while Spark's reader missed the columns that a first file lacks.
        scalars = [column.name for column in columns if is_number(column.type) or is_text(column.type)]
        given = given._replace(earlier_features=[*given.earlier_features, *scalars])
    task = None
    if given.label_kind is None and given.unlabeled_task is None:
        task = _infer_task(rows, sample, spec, given)
    config = _report(choose(columns, task, data, given, door))
    profiles = {column.name: column for column in columns if column.name in config.features}
    is_scaled = "mean" in config.options and not given.shape  # images are also measured for their augmentations
    return config, ColumnHints(config.ambiguous, profiles=profiles, is_scaled=is_scaled)


def infer_network(rows: DataFrame, data: DataConfig, given: Selection) -> InferredConfig:
    """Infer the network for an estimator's features. Only a single feature is sampled, since several are tabular."""
    names = data.spec.features
    columns = [ColumnProfile(name, pa.null()) for name in names]
    if len(names) == rows.columns.count(names[0]) == 1 and not given.has_columns:
        columns = _review_lists([sample_and_profile(rows, names[0])], partial(read_sample, rows), data.spec, given)
    return _report(choose(columns, None, data, given, ESTIMATOR))


def _review_lists(
    columns: Sequence[ColumnProfile], read_rows: Callable[[], pa.Table], spec: DataSpec, given: Selection
) -> list[ColumnProfile]:
    """Check whether integer lists are ids or amounts, unless the user's network or settings decide that."""
    is_declared = given.declares_array or (given.has_columns and len(columns) == 1)
    if given.trusts_guesses or not given.reads_contents or is_declared or given.network not in (None, DEFAULT, "mlp"):
        return list(columns)

    def read_column(name: str) -> list[pa.ChunkedArray]:
        names = [name, *spec.label_columns]
        sample = match_batch(read_rows(), names)
        return [sample[each] for each in names if each in sample.column_names]

    return [review_integer_lists(each, partial(read_column, each.name), len(columns) == 1) for each in columns]


def _report(config: InferredConfig) -> InferredConfig:
    for warning in config.warnings:
        log.warning("%s", warning)
    return config


def _list_candidates(sample: pa.Table, data: DataConfig, given: Selection, door: Door) -> tuple[pa.Table, list[str]]:
    """Return the sample with its columns spelled as the user spells them, and the names of the candidate features."""
    spec = data.spec
    listed = [*given.features, *given.exclude]
    # A list of columns may include the label, in another letter case.
    sources = select_sources(sample.column_names, spec.label_columns)
    twins = {name for name in sources if name.lower() in map(str.lower, spec.label_columns)} - {*spec.label_columns}
    if twins := twins & {*listed}:
        raise DataError(f"Column {min(twins)!r} is the label, so it must not be listed. Remove it from the list.")
    sample = match_batch(sample, [*spec.required_columns, *listed])
    require_columns_exactly_once(listed, sample.column_names)
    excluded = {*spec.label_columns, spec.weight, spec.valid_column, *given.exclude}
    names = [name for name in given.features or sample.column_names if name not in excluded]
    if given.features or not door.expands_structs:
        return sample, names
    ignored = {name.lower() for name in excluded if name}
    names = list(dict.fromkeys(leaf for name in names for leaf in list_leaves(name, sample[name].type, ignored)))
    return match_batch(sample, names), names


def _infer_task(rows: Any, sample: pa.Table, spec: DataSpec, given: Selection) -> Task:
    """Infer the task from the distinct labels of all rows, or from the sample if the labels are lists."""
    label = sample[spec.label_columns[0]]
    dtype = get_logical_type(label.type)
    if is_list(dtype):
        return infer_task(spec, dtype, map(pa.ChunkedArray.to_pylist, [label]), given.task)
    count = None if given.trusts_guesses else partial(count_rows, rows)
    # An earlier release may have read prices as classes.
    family = given.task or (given.resumed_task if is_text(dtype) and given.resumed_task == "classification" else None)
    return infer_task(spec, dtype, iterate_distinct_labels(rows, spec.label_columns), family, count_rows=count)
