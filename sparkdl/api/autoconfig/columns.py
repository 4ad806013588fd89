"""Inference of the feature columns and the task from the first rows and the distinct labels."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.api.autoconfig.config import InferredConfig
from sparkdl.api.autoconfig.images import DEFAULT_ENCODER, find_image_columns, holds_masks, shorten_binary_columns
from sparkdl.api.sources import is_spark_frame
from sparkdl.config import DataConfig
from sparkdl.data.io.arrow import (
    fits_int64,
    get_logical_type,
    is_list,
    is_ml_vector_type,
    is_number,
    is_spark_image_type,
    is_text,
)
from sparkdl.data.io.columns import measure_value
from sparkdl.data.io.files import FileDataset
from sparkdl.data.names import match_batch, select_sources
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import SEGMENTATION
from sparkdl.data.stats.input_profile import is_image_shape
from sparkdl.data.tabular.column_types import infer_column_kind, kind_to_json
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.tabular.kinds.tensors import unnest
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
from sparkdl.data.vision.values import is_file_struct_type
from sparkdl.errors import DataError
from sparkdl.tasks.inference import MAX_TEXT_LABELS, infer_task
from sparkdl.tasks.registry import APPLICATIONS, TASKS
from sparkdl.versions import to_arrow

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


log = logging.getLogger(__name__)

UNLABELED_TASKS = tuple(app.name for app in APPLICATIONS if app.reads_unlabelled_rows)
SAMPLE_ROWS = 1000
MAX_LIST_LENGTH = 200
MIN_IMAGE_SIDE = 8
MAX_CODE_RATIO = 100  # of the largest code to the smallest, which may have lost a leading zero
# What a row index is called once it has been saved, or read back and saved again.
FIRST_UNNAMED = r"Unnamed(: |\.\.|_+)0(\.\d+)*|row\.?names"
INDEX_NAME = r"index|level_0|Unnamed: \d+|\.\.\.\d+"
DEFAULT_NAME = r"X1?(\.\d+)?|V1|Column1|Index"


class Selection(NamedTuple):
    """What the user has chosen, and what therefore is not inferred.

    Attributes:
        features: The feature columns. By default, all usable columns.
        exclude: Columns to leave out.
        task: "classification", "regression" or the name of another task.
        earlier_features: The features of an earlier release's checkpoint. Only local columns of numbers or strings
            are added to them, because that release may have skipped any other column.
        takes_any_type: Whether the network's own checks decide which types the listed `features` may have.
        expands_structs: Whether the fields of structs are features by default.
    """

    features: Sequence[str] = ()
    exclude: Sequence[str] = ()
    task: str | None = None
    earlier_features: Sequence[str] | None = None
    takes_any_type: bool = False
    expands_structs: bool = False


def infer_columns(rows: DataFrame | FileDataset | pa.Table, data: DataConfig, given: Selection) -> InferredConfig:
    """Infer the feature columns and the task, such as classification or regression, from the training rows.

    Raises:
        DataError: If a named column is missing, or no column can be used as a feature.
    """
    sample, labels = _read_sample_rows_and_labels(rows, data.spec.label_columns)
    label = data.spec.label_name
    spec = data.spec
    if not sample.num_rows:
        raise DataError(f"{data.train or 'The data'} must have rows; got no rows. Check the path and any row filter.")
    # A list of columns may include the label, in another letter case.
    sources = select_sources(sample.column_names, spec.label_columns)
    twins = {name for name in sources if name.lower() in map(str.lower, spec.label_columns)} - {*spec.label_columns}
    if listed := twins & {*given.features, *given.exclude}:
        raise DataError(f"Column {min(listed)!r} is the label, so it must not be listed. Remove it from the list.")
    sample = match_batch(sample, [*spec.required_columns, *given.features, *given.exclude])
    require_columns_exactly_once([*given.features, *given.exclude], sample.column_names)
    excluded = {*spec.label_columns, spec.weight, spec.valid_column, *given.exclude}
    names = [name for name in given.features or sample.column_names if name not in excluded]
    if given.expands_structs and not given.features:
        ignored = {name.lower() for name in excluded if name}
        names = list(dict.fromkeys(leaf for name in names for leaf in _list_leaves(name, sample[name].type, ignored)))
        sample = match_batch(sample, names)
    unlabeled = TASKS[given.task] if given.task in UNLABELED_TASKS else None
    features = {}
    skipped = {}
    has_masks = given.task == SEGMENTATION or (not given.task and holds_masks(sample, label, data.train or ""))
    images = find_image_columns(sample, names, data.train or "", are_requested=bool(given.features) or has_masks)
    added = set() if given.earlier_features is None or given.features else {*names} - {*given.earlier_features}
    # Every release has read these, while Spark's reader missed the columns that a first file lacks.
    if not is_spark_frame(rows):
        added -= {f.name for f in sample.schema if is_number(f.type) or is_text(f.type)}
    for name in names:
        column_type = _infer_column_type(name, sample[name], is_only_feature=len(names) == 1)
        kind = "image" if name in images else column_type and column_type["kind"]
        if unlabeled is not None and kind not in (None, *unlabeled.feature_kinds):
            skipped[name] = f"the task {given.task} takes only the kinds {', '.join(unlabeled.feature_kinds)}"
        elif name in images and images[name] is None:
            features[name] = {"kind": "image", "encoder": DEFAULT_ENCODER}
        elif not given.features and (reason := images.get(name)):
            skipped[name] = reason
        elif column_type is None and given.features and given.takes_any_type:
            features[name] = {"kind": "other"}
        elif column_type is None:
            skipped[name] = _explain_unusable_type(sample[name].type)
        elif not given.features and _is_autogenerated_column_name(name) and not _is_autogenerated_column_name(label):
            skipped[name] = "it has no header and may be a row index"
        elif not given.features and len(names) > 1 and _is_saved_index(name, sample[name]):
            skipped[name] = "it is a row index that pandas or R has saved"
        elif name in added:
            skipped[name] = "the checkpoint was trained without it"
        else:
            features[name] = column_type
    for name, reason in skipped.items():
        if given.features:
            raise DataError(
                f"Column {name!r} ({sample[name].type}) cannot be a feature: {reason}. Remove it from the features."
            )
        log.warning("column %r (%s) is not used: %s", name, sample[name].type, reason)
    if not features:
        raise DataError(
            f"{data.train or 'The data'} has no usable feature besides the label {label!r}. Features must be "
            "numbers, strings, timestamps, lists or images."
        )
    if unlabeled is not None:
        features |= unlabeled.suggest_column_kinds(list(features))
        return InferredConfig(data, features, skipped, regression=False, network=unlabeled.network, task=unlabeled.name)
    pictures = {name: column for name, column in features.items() if column["kind"] == "image"}
    if given.task == SEGMENTATION or (pictures and has_masks):
        pictures = pictures or features
        skipped |= {name: "segmentation reads only the images" for name in features if name not in pictures}
        return InferredConfig(data, pictures, skipped, regression=False, task=SEGMENTATION)
    task = infer_task(spec, get_logical_type(sample[spec.label_columns[0]].type), labels, given.task)
    ambiguous = tuple(name for name in features if _may_hold_codes(name, sample[name]))
    return InferredConfig(data, features, skipped, not task.is_classification, task.has_tags, ambiguous=ambiguous)


def _list_leaves(name: str, dtype: pa.DataType, ignored: Collection[str]) -> list[str]:
    """Return the dotted names of a struct's fields at any depth. Vectors and images count as one column."""
    if (
        not pa.types.is_struct(dtype)
        or is_ml_vector_type(dtype)
        or is_spark_image_type(dtype)
        or is_file_struct_type(dtype)
    ):
        return [name]
    fields = {f"{name}.{field.name}": field.type for field in dtype}
    return [
        leaf
        for path, kind in fields.items()
        if path.lower() not in ignored
        for leaf in _list_leaves(path, kind, ignored)
    ]


def _explain_unusable_type(dtype: pa.DataType) -> str:
    if dtype == pa.null():
        return "all its values are missing"
    if is_ml_vector_type(dtype) or unnest(dtype)[0] > 1:
        return "an array is used if it is the only feature"
    if pa.types.is_struct(dtype):
        return "its type is not supported, but its fields can be listed as features, as in column.field"
    return "its type is not supported"


def _may_hold_codes(name: str, values: pa.ChunkedArray) -> bool:
    """Return whether numbers look like postal codes or customer numbers: many long integers of similar length."""
    if not (pa.types.is_integer(values.type) or pa.types.is_floating(values.type)) or IDENTIFIER_NAME.search(name):
        return False
    x = values.drop_null().unique().cast(pa.float64(), safe=False).to_numpy()
    x = x[~np.isnan(x)]
    if len(x) <= MAX_CODES or (x != np.floor(x)).any():
        return False
    return bool(x.min() >= 10 ** (MIN_CODE_DIGITS - 1) and x.max() < MAX_CODE_RATIO * x.min())


def _read_sample_rows_and_labels(data: Any, labels: Sequence[str]) -> tuple[pa.Table, Iterable[Sequence[Any]]]:
    """Return the first rows, and a lazy iterable over batches of distinct labels from the whole data set.

    The first rows alone would misjudge the task when a file is sorted by its label.
    """
    if not is_spark_frame(data):
        read_batches = data.to_batches if isinstance(data, pa.Table) else data.batches
        require_columns_exactly_once(labels, match_batch(data.schema.empty_table(), labels).column_names)
        tables = (pa.Table.from_batches([batch]) for batch in read_batches() if batch.num_rows)
        first = data if isinstance(data, pa.Table) else next(tables, data.schema.empty_table())
        batches = (match_batch(batch, labels) for batch in read_batches())
        return first[:SAMPLE_ROWS], (pc.unique(batch[label]).to_pylist() for batch in batches for label in labels)
    from sparkdl.data.spark.columns import match_columns, quote_column

    rows = match_columns(data, labels)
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


def _measure_first_value(values: pa.ChunkedArray) -> tuple[int, ...]:
    return measure_value(values.drop_null()[:1].to_pylist())[1:]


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
        return {"kind": "array", "shape": _measure_first_value(values)}
    depth, innermost = unnest(dtype)
    if is_only_feature and depth > 1 and is_number(innermost):
        shape = _measure_first_value(values)
        is_square = len(shape) == 2 and shape[0] == shape[1]  # other matrices are more often sequences
        is_image = (is_square or is_image_shape(shape)) and min(shape[:2]) >= MIN_IMAGE_SIDE
        return {"kind": "pixels" if is_image else "array", "shape": shape}
    if is_list(dtype) and (is_number(element := get_logical_type(dtype.value_type)) or is_text(element)):
        lengths = pc.min_max(pc.list_value_length(values)).as_py()
        if is_only_feature and is_number(element) and lengths["min"] == lengths["max"]:
            return {"kind": "array", "shape": (lengths["max"],)}
        kind = "categories" if is_text(element) or fits_int64(element) else "sequence"
        return {"kind": kind, "length": min(lengths["max"] or 1, MAX_LIST_LENGTH)}
    try:
        return {"kind": kind_to_json(infer_column_kind(name, dtype))["kind"]}
    except DataError:
        return None
