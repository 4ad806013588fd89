"""The choice of the feature columns and their kinds, from their profiles and the user's settings."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._text import format_names
from sparkdl.api.autoconfig.profile import ColumnProfile
from sparkdl.config import DataConfig
from sparkdl.config.settings import get_revision
from sparkdl.data.io.arrow import is_list, is_text
from sparkdl.data.spec import SCALING, SEGMENTATION
from sparkdl.data.stats.input_profile import is_image_shape
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS, get_image_side
from sparkdl.tasks import Task
from sparkdl.tasks.registry import APPLICATIONS, TASKS

Kinds = dict[str, dict[str, Any]]

DEFAULT_ENCODER = "facebook/dinov2-small"
OWN_NETWORK = "the network"  # stands for layers, a function or a module
UNLABELED_TASKS = tuple(app.name for app in APPLICATIONS if app.reads_unlabelled_rows)
SHORT_LIST = 200  # items that a table reads of any list
MAX_TABLE_LIST = 5000
LONG_ROW_RATIO = 10  # to the usual length, beyond which a list must not set the cost of all rows
MIN_IMAGE_SIDE = 8
UNNAMED = re.compile(r"_c\d+|__index_level_\d+__")
SPLIT_KEYS = ("valid_fraction", "valid_column", "valid_time")
TOKENIZER_OUTPUTS = ("attention_mask", "token_type_ids", "special_tokens_mask")


class Selection(NamedTuple):
    """What the user has chosen, and what therefore is not inferred.

    Attributes:
        features: The feature columns. By default, all usable columns.
        exclude: Columns to leave out.
        task: "classification", "regression" or the name of another task.
        earlier_features: The only columns that may be features, because an earlier release's checkpoint had no others.
        network: The name of the network, or OWN_NETWORK.
        shape: `data.shape`.
        has_image_options: Whether `data.image` is set.
        has_columns: Whether `data.columns` is set.
        has_scaling: Whether a key of the scaling is set.
        has_split: Whether the validation rows are set.
        reads_contents: Whether the values in lists, and not only their types, may decide. Older runs ignored them.
    """

    features: Sequence[str] = ()
    exclude: Sequence[str] = ()
    task: str | None = None
    earlier_features: Sequence[str] | None = None
    network: str | None = None
    shape: tuple[int, ...] = ()
    has_image_options: bool = False
    has_columns: bool = False
    has_scaling: bool = False
    has_split: bool = False
    reads_contents: bool = True

    def add_options(self, options: Mapping[str, Any]) -> Selection:
        """Return a copy that knows which arguments of `DataSpec` the user has set."""
        return self._replace(
            shape=() if options.get("shape") is None else tuple(np.ravel(options["shape"])),
            has_image_options=options.get("image", "none") != "none",
            has_columns=bool(options.get("columns")),
            has_scaling=not options.keys().isdisjoint(SCALING),
            has_split=self.has_split or not options.keys().isdisjoint(SPLIT_KEYS),
        )

    def keep_to(self, checkpoint: Mapping[str, Any]) -> Selection:
        """Return a copy that repeats the choices of the release that wrote a checkpoint with these settings."""
        revision = get_revision(checkpoint)
        features = checkpoint.get("data.features") if revision < 2 else None
        return self._replace(earlier_features=features, reads_contents=self.reads_contents and revision >= 3)

    @property
    def declares_array(self) -> bool:
        """Whether the user treats the features as one array."""
        return bool(self.shape) or self.has_scaling

    @property
    def takes_images(self) -> bool:
        """Whether the task or the network reads nothing but images."""
        return self.task == SEGMENTATION or self.has_image_options or get_image_side(self.network) is not None

    @property
    def unlabeled_task(self) -> Task | None:
        """The named task if it needs no label."""
        return TASKS[self.task] if self.task in UNLABELED_TASKS else None


# The first rule that applies gives the reason why a column is no feature by default.
SKIPPING_RULES: tuple[tuple[str, Callable[[ColumnProfile, Selection, str], bool]], ...] = (
    ("it describes the file instead of its content", lambda column, given, label: column.holds == "file metadata"),
    (
        "it has no header and may be a row index",
        lambda column, given, label: bool(UNNAMED.fullmatch(column.name)) and not UNNAMED.fullmatch(label),
    ),
    ("it is a row index that pandas or R has saved", lambda column, given, label: column.is_saved_index),
    (
        "the checkpoint was trained without it",
        lambda column, given, label: given.earlier_features is not None and column.name not in given.earlier_features,
    ),
)


def select_features(
    columns: Sequence[ColumnProfile], data: DataConfig, given: Selection, takes_any_type: bool
) -> tuple[Kinds, dict[str, str], tuple[str, ...]]:
    """Return the kind of each feature, the reason for leaving out each other column, and warnings.

    Raises:
        ConfigError: If the network that the user has named cannot read the columns.
        DataError: If a listed feature is unusable, or no column is usable.
    """
    label = data.spec.label_name
    columns, skipped, warnings = _resolve_files(columns, given)
    is_alone = len(columns) == 1
    if not given.features:
        skipped |= _apply_skipping_rules(columns, given, label)
        main, others = _find_main_input([column for column in columns if column.name not in skipped], given)
        skipped |= others
        is_alone |= main is not None
    features: Kinds = {}
    for column in (column for column in columns if column.name not in skipped):
        kind = _choose_kind(column, given, is_alone)
        if kind is None and given.features and takes_any_type:
            kind = {"kind": "other"}
        if reason := _explain_unusable(column, kind, given):
            skipped[column.name] = reason
        else:
            features[column.name] = kind or {}
    for column in (column for column in columns if column.name in skipped):
        title = f"{column.name!r} ({column.type})"
        if given.features:
            raise DataError(f"Column {title} cannot be a feature: {skipped[column.name]}. Remove it from the features.")
        warnings.append(f"column {title} is not used: {skipped[column.name]}")
    _check_features(columns, features, data, given)
    warnings += [
        f"column {name!r} is read as token ids that are padded with {kind['padding']}. If it holds amounts, set "
        f"data.shape to [{kind['length']}]"
        for name, kind in features.items()
        if "padding" in kind
    ]
    return features, skipped, tuple(warnings)


def _resolve_files(
    columns: Sequence[ColumnProfile], given: Selection
) -> tuple[list[ColumnProfile], dict[str, str], list[str]]:
    """Decide which paths are read as images. Return the columns, the names to leave out, and warnings.

    Beside other features, paths stay strings unless they are requested, since such a table trains without the files.
    """
    paths, ids, names = (
        [c.name for c in columns if c.holds == form] for form in ("image paths", "image ids", "file names")
    )
    if any(column.holds == "images" for column in columns):
        return list(columns), {} if given.features else dict.fromkeys(paths + names, "it names the image files"), []
    warnings = [f"column {name!r} is read as strings: it names files, but no images beside the table" for name in names]
    has_features = any(not column.is_row_id and column.name not in paths + ids + names for column in columns)
    if given.takes_images or not has_features:
        images = paths or ids[:1]
    else:
        images = paths if given.features else []
        warnings += [
            f"column {name!r} names images, but is read as strings because there are other features. To train on the "
            "images too, list all features in --features, or in Python in features="
            for name in paths
            if not given.features
        ]
        warnings += [
            f"column {name!r} names images, which are not read because there are other features. To train on the "
            'images, make it the only feature, or give it the kind "image" in data.columns'
            for name in ids
            if not given.has_columns
        ]
    return [replace(column, holds="images") if column.name in images else column for column in columns], {}, warnings


def _apply_skipping_rules(columns: Sequence[ColumnProfile], given: Selection, label: str) -> dict[str, str]:
    if len(columns) == 1:
        columns = [replace(columns[0], is_saved_index=False)]
    candidates = (column for column in columns if column.holds != "images")
    found = (
        (c.name, reason) for c in candidates for reason, applies in SKIPPING_RULES[::-1] if applies(c, given, label)
    )
    return dict(found)


def _find_main_input(columns: Sequence[ColumnProfile], given: Selection) -> tuple[str | None, dict[str, str]]:
    """Return the column that must be the only feature, if any, and the reason for leaving out each other column."""
    images = [column.name for column in columns if column.holds == "images"]
    others = [column for column in columns if not column.is_key and column.holds != "other"]
    if given.takes_images and images:
        reason = f"{given.network or given.task or 'the network'} reads only images"
        return None, {column.name: reason for column in columns if column.name not in images}
    if given.network in SEQUENCE_NETWORKS and not given.shape:
        main = _find_sequences(columns, given.network)
        reason = f"{given.network} reads one sequence"
    elif given.takes_images and len(arrays := [column for column in columns if column.lists]) == 1:
        main = arrays[0].name
        reason = "the network reads only images"
    elif given.reads_contents and len(others) == 1 and _needs_own_network(others[0], given):
        main = others[0].name
        reason = f"it is the key of {main!r}"
    else:
        return None, {}
    return main, {column.name: reason for column in columns if column.name != main and column.holds != "other"}


def _find_sequences(columns: Sequence[ColumnProfile], network: str) -> str | None:
    """Return the column of lists or sentences. Raise ConfigError unless there is one, or only one column."""
    lists = [c.name for c in columns if c.lists and c.name not in TOKENIZER_OUTPUTS]
    texts = [column.name for column in columns if column.kind == "text"]
    strings = [column.name for column in columns if is_text(column.type)]
    found = lists or texts or strings or [column.name for column in columns if len(columns) == 1]
    if len(found) != 1:
        raise ConfigError(
            f"{network} reads one column of lists or sentences; got {format_names(found)}. Choose one with features= "
            "or --features. For several such columns, use list_lstm or list_transformer."
        )
    return found[0]


def _needs_own_network(column: ColumnProfile, given: Selection) -> bool:
    """Return whether a column is an array that a table cannot read, or not as what it is."""
    if column.lists is None:
        return column.holds == "vector" and column.kind is None
    is_wide = column.holds == "array" and column.lists.longest > SHORT_LIST
    return column.lists.depth > 1 or (is_wide and given.network != OWN_NETWORK and not given.has_columns)


def _choose_kind(column: ColumnProfile, given: Selection, is_alone: bool) -> dict[str, Any] | None:
    """Return a feature's kind, as in [data.columns], or None if the column cannot be a feature."""
    lists = column.lists
    if column.holds == "images":
        return {"kind": "image", "encoder": DEFAULT_ENCODER}
    if column.holds == "vector" and is_alone and (column.kind is None or given.declares_array):
        return {"kind": "array", "shape": column.shape}
    if lists is None:
        return None if column.kind is None else {"kind": column.kind}
    reads_contents = given.reads_contents and not given.declares_array and given.unlabeled_task is None
    if lists.depth > 1:
        shape = column.shape
        is_square = len(shape) == 2 and shape[0] == shape[1]  # other matrices are more often sequences
        is_image = (is_square or is_image_shape(shape)) and min(shape[:2]) >= MIN_IMAGE_SIDE
        kind = "pixels" if is_image else "array"
        if column.holds == "recording" and given.reads_contents and not given.shape:
            kind = "recording"
        return {"kind": kind, "shape": shape} if is_alone else None
    is_array = column.holds == "array" or not (reads_contents or lists.varies or is_text(column.type.value_type))
    if is_alone and is_array:
        return {"kind": "array", "shape": (lists.longest,)}
    if not reads_contents:
        return {
            "kind": "categories" if lists.is_discrete else "sequence",
            "length": min(lists.longest or 1, SHORT_LIST),
        }
    length = min(lists.longest or 1, MAX_TABLE_LIST)
    if length > LONG_ROW_RATIO * lists.usual:
        length = min(length, max(lists.usual, SHORT_LIST))
    are_amounts = not lists.is_discrete or column.holds == "recording" or (is_array and length > SHORT_LIST)
    padding = {"padding": lists.padding} if is_alone and lists.padding is not None else {}
    return {"kind": "sequence" if are_amounts else "categories", "length": length, **padding}


def _explain_unusable(column: ColumnProfile, kind: dict[str, Any] | None, given: Selection) -> str | None:
    task = given.unlabeled_task
    if kind is not None:
        is_allowed = task is None or kind["kind"] in (*task.feature_kinds, "other")
        return (
            None
            if task is None or is_allowed
            else f"the task {task.name} takes only the kinds {', '.join(task.feature_kinds)}"
        )
    if column.type == pa.null():
        return "all its values are missing"
    if column.shape:
        return "an array is used if it is the only feature. To train on it, name it alone in features= or --features"
    if pa.types.is_struct(column.type):
        return "its type is not supported, but its fields can be listed as features, as in column.field"
    if is_list(column.type) and pa.types.is_struct(column.type.value_type):
        return "its steps are structs. Convert each to a list of numbers"
    return "its type is not supported"


def _check_features(columns: Sequence[ColumnProfile], features: Kinds, data: DataConfig, given: Selection) -> None:
    """Raise DataError if the features can teach nothing, and ConfigError if the user's network cannot read them."""
    source = data.train or "The data"
    used = [column for column in columns if column.name in features]
    if not used:
        raise DataError(
            f"{source} has no usable feature besides the label {data.spec.label_name!r}. Features must be numbers, "
            "strings, timestamps, lists or images."
        )
    names = [c.name for c in used if c.holds == "file names" and c.is_distinct and c.kind == "category"]
    if names and not given.has_columns and all(column.is_row_id or column.name in names for column in used):
        raise DataError(
            f"A model cannot learn from the names of files; column {names[0]!r} holds such names, and no images are "
            "found by them. Put the images in a folder beside the table, or give their full paths. Convert other "
            "files, such as audio, to a column of lists of numbers."
        )
    lost = [column.name for column in columns if column.name not in features and is_list(column.type)]
    if lost and all(column.is_key for column in used) and given.reads_contents:
        raise DataError(
            f"The only usable columns of {source} are keys: {format_names(features)}. The lists in "
            f"{format_names(lost)} must hold numbers or lists of numbers, and nested lists must be the only feature. "
            "Convert the lists, or choose the columns with features= or --features."
        )
    if get_image_side(given.network) is not None and not given.shape:
        _check_image_inputs(used, features, str(given.network))


def _check_image_inputs(used: Sequence[ColumnProfile], features: Kinds, network: str) -> None:
    for column in used:
        shape = features[column.name].get("shape", ())
        if len(shape) == 1 or (is_image_shape(shape[::-1]) and not is_image_shape(shape)):
            fix = 'Pass spec={"shape": (H, W, C)}' if len(shape) == 1 else "Move the channels to the last axis"
            raise ConfigError(f"{network} takes images (H, W, C); column {column.name!r} has the shape {shape}. {fix}.")
    if all(column.holds == "values" for column in used):
        raise ConfigError(
            f"{network} takes images; got the plain columns {format_names(features)}. Pass image files, their paths, "
            "or the names of files in a folder beside the table. If each column is a pixel, set data.shape."
        )
