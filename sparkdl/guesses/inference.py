"""Inference of a configuration from opened data: sample the rows, profile the columns, and choose the settings."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

import pyarrow as pa

from sparkdl._base.logs import inform
from sparkdl.columns.vision.values import is_file_struct_type
from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import DataConfig
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.errors import DataError
from sparkdl.guesses.choice import choose
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.features import order_texts
from sparkdl.guesses.label_detection import detect_task
from sparkdl.guesses.label_reading import infer_label_task, read_labelled_sample
from sparkdl.guesses.look_alikes import review_integer_lists
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.profiling import profile_columns
from sparkdl.guesses.reading import sample_and_profile
from sparkdl.guesses.row_ids import list_row_ids
from sparkdl.guesses.selection import Selection
from sparkdl.guesses.several_labels import needs_own_tasks
from sparkdl.read.io.arrow import get_logical_type, is_ml_vector_type, is_spark_image_type, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.names import match_batch, select_sources
from sparkdl.read.source.base import Source
from sparkdl.read.source.queries import complete_samples
from sparkdl.tasks.registry import CLASSIFICATION, REGRESSION

log = logging.getLogger(__name__)


def infer_config(source: Source, data: DataConfig, given: Selection) -> InferredConfig:
    """Infer the configuration from the result of `Source.open_candidates`.

    Raises:
        ConfigError: If the network that the user has named cannot read the columns.
        DataError: If a named column is missing, or no column can be used as a feature.
    """
    spec = data.spec
    path = data.train or ""
    asked = given.describe(spec)
    names = _list_candidates(source.schema.empty_table(), spec, given)
    sample = read_labelled_sample(source, spec, names, given)
    if sample.num_columns and not sample.num_rows:
        raise DataError(f"{path or 'The data'} must have rows; got no rows. Check the path and any row filter.")
    columns = _review_lists(_profile(source, sample, names, spec, path), lambda _: sample, spec, given)
    has_images = any(column.holds in ("images", "image paths", "image ids") for column in columns)
    given = detect_task(sample, spec, names, given, has_images=has_images, path=path)
    columns = list(order_texts(columns, list(source.get_file_formats()), given))
    if given.reads_table and not given.features and len(columns) > 1:
        open_columns = (each for each in columns if each.name not in given.declared)
        given = given._replace(row_ids=list_row_ids(open_columns, sample, source))
    task, is_declared = None, False
    # The loss or a module may have decided what several labels mean.
    may_be_mixed = given.task in (None, REGRESSION.name) and not given.reads_label_lists
    is_mixed = given.task == MULTITASK
    is_mixed = is_mixed or (may_be_mixed and needs_own_tasks(source, sample, columns, spec, given, masks=True))
    if given.label_kind is None and given.unlabeled_task is None and not is_mixed:
        task, is_declared = infer_label_task(source, sample, columns, spec, given)
    config = _report(choose(columns, task, data, given))
    if is_declared:
        config = replace(config, task=CLASSIFICATION.name)
    if is_mixed:
        tasks = {"label_tasks": dict.fromkeys(spec.label_columns, given.task)} if given.task == REGRESSION.name else {}
        config = replace(config, task=MULTITASK, options={**config.options, **tasks})
    return replace(config, asked=asked)


def infer_network(source: Source, data: DataConfig, given: Selection) -> InferredConfig:
    """Infer the network for an estimator's features. Only a single feature is sampled, since several are tabular."""
    names = data.spec.features
    columns = [ColumnProfile(name, pa.null()) for name in names]
    if len(names) == source.column_names.count(names[0]) == 1 and not given.has_columns:
        columns = _review_lists([sample_and_profile(source, names[0])], source.read_sample, data.spec, given)
    return _report(choose(columns, None, data, given))


def _profile(
    source: Source, sample: pa.Table, names: Sequence[str], spec: DataSpec, path: str
) -> tuple[ColumnProfile, ...]:
    """Profile the sampled columns. For a string column that is empty in the first rows, use its later values."""
    strings = (name for name in names if is_text(get_logical_type(sample[name].type)))
    first = {name: decode_arrow_encodings(sample[name].combine_chunks()) for name in strings}
    return profile_columns(sample, names, source.rows, path, complete_samples(source, first, spec.missing))


def _review_lists(
    columns: Sequence[ColumnProfile], read_rows: Callable[[Sequence[str]], pa.Table], spec: DataSpec, given: Selection
) -> list[ColumnProfile]:
    """Return the column profiles, with ambiguous integer lists reclassified as token ids or as numeric values.

    The profiles are unchanged if the user's network or settings already determine how the lists are read.
    """
    is_declared = given.declares_array or (given.has_columns and len(columns) == 1)
    if is_declared or given.network not in (None, DEFAULT, "mlp"):
        return list(columns)

    def read_column(name: str) -> list[pa.ChunkedArray]:
        names = [name, *spec.label_columns]
        sample = read_rows(names)
        return [sample[each] for each in names if each in sample.column_names]

    may_refuse = given.unlabeled_task is None
    return [review_integer_lists(c, partial(read_column, c.name), len(columns) == 1, may_refuse) for c in columns]


def _report(config: InferredConfig) -> InferredConfig:
    for warning in config.warnings:
        inform(log, "%s", warning)
    return config


def _list_candidates(empty: pa.Table, spec: DataSpec, given: Selection) -> list[str]:
    """Return the names of the candidate features, spelled as the user wrote them.

    `empty` is a table without rows that has the schema of the data.
    """
    require_columns_exactly_once(spec.label_columns, match_batch(empty, spec.label_columns).column_names)
    listed = [*given.features, *given.exclude]
    # A list of columns may include the label, in another letter case.
    sources = select_sources(empty.column_names, spec.label_columns)
    twins = {name for name in sources if name.lower() in map(str.lower, spec.label_columns)} - {*spec.label_columns}
    if twins := twins & {*listed}:
        raise DataError(f"Column {min(twins)!r} is the label, so it must not be listed. Remove it from the list.")
    empty = match_batch(empty, [*spec.required_columns, *listed])
    require_columns_exactly_once(listed, empty.column_names)
    excluded = {*spec.label_columns, spec.weight, spec.valid_column, *given.exclude}
    names = [name for name in given.features or empty.column_names if name not in excluded]
    require_columns_exactly_once(names, empty.column_names)
    if given.features:
        return names
    ignored = {name.lower() for name in excluded if name}
    return list(dict.fromkeys(leaf for name in names for leaf in _list_leaves(name, empty[name].type, ignored)))


def _list_leaves(name: str, dtype: pa.DataType, ignored: Collection[str]) -> list[str]:
    """Return the dotted names of a struct's fields at any depth. Vectors and images count as one column."""
    is_one_value = is_ml_vector_type(dtype) or is_spark_image_type(dtype) or is_file_struct_type(dtype)
    if is_one_value or not pa.types.is_struct(dtype):
        return [name]
    fields = {f"{name}.{field.name}": field.type for field in dtype}
    kept = {path: kind for path, kind in fields.items() if path.lower() not in ignored}
    return [leaf for path, kind in kept.items() for leaf in _list_leaves(path, kind, ignored)]
