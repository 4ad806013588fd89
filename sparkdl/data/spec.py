"""DataSpec, which assigns roles to columns. It corresponds to the `[data]` section of a configuration."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, ClassVar, Literal, Protocol, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.codec.schema import ClassRegistry, Schema
from sparkdl._base.fields import NON_NEGATIVE
from sparkdl._base.limits import MAX_SAMPLE_VALUES, check_limit
from sparkdl._base.omissions import PlainDefault, list_omitted, resolve_field
from sparkdl._base.typing import Array
from sparkdl.columns.column_types import KINDS, kind_from_json, kind_to_json, parse_column_kind
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.vision.augment import RandomResizedCrop
from sparkdl.data.reading import ReadingOptions
from sparkdl.errors import ConfigError
from sparkdl.storage.upgrade import upgrade

Target = Literal["classes", "values"]

TARGETS: dict[str, Target] = {"classification": "classes", "regression": "values"}
SEGMENTATION = "segmentation"  # the task whose labels are masks
TAGGING = "tagging"  # the task whose labels are lists, with one class per step
GENERATION = "generation"  # the task whose labels are the answers of a language model
MULTITASK = "multitask"  # the task whose label columns each have their own task
MIN_STORED_ROWS = 3  # a category or a label sum of fewer rows would reveal those rows
SCALING = ("scale", "standardize", "mean", "std")
# The fields whose omission stored files record, in their stored order.
OMITTABLE = ("valid_fraction", "min_category_count", "category_dropout", "statistics_budget_mb", "scale")
_SCHEMA = Schema({Kind: ClassRegistry(KINDS, tag="kind")}, omit_defaults=True)


class _NamedTask(Protocol):
    """A `sparkdl.tasks.Task`. `fit` and `load` put it in place of its name, so that executors need no registry."""

    name: ClassVar[str]
    needs_label: ClassVar[bool]
    evaluates_label: ClassVar[bool]
    copies_features: ClassVar[bool]

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        """Compute the targets of rows that have no label."""

    def to_json(self) -> dict[str, Any] | None:
        """Return what the task has learned, if anything."""


class _RestrictedLoss(Protocol):
    """A `sparkdl.nn.Loss` that does not take all targets."""

    @property
    def target_domain(self) -> str: ...

    @property
    def has_target_domain(self) -> bool: ...

    def find_invalid_targets(self, y: Array) -> Array: ...


@dataclass(frozen=True)
class DataSpec:
    """Names the feature, label and weight columns, and describes how rows become arrays.

    Wherever several values are expected, any iterable or a single value is accepted. A fit may choose
    `valid_fraction`, `min_category_count`, `category_dropout`, `statistics_budget_mb` and the scaling if they are
    None. It never changes a value that you set.

    Args:
        features: One column of arrays, vectors, bytes or images, or several tabular columns. For a PyTorch module, a
            dict sets `arguments`, and all columns in the dict become the features.
        label: Target column, or several. Required for training and evaluation, unless the task needs none.
        label_tasks: For the task "multitask", maps label columns to "classification" or "regression". `fit` infers the
            task of each label that is not listed.
        label_classes: For the task "multitask", maps label columns to their classes, in order. `fit` appends any other
            classes that it finds.
        label_unit: The unit or currency of a regression target that is text, such as "$". `fit` detects it.
            For the task "multitask", it maps label columns to their units.
        tags: The tags to predict if the label column holds lists of tags. Other tags are ignored. By default, `fit`
            collects all tags.
        tag_names: For tagging, the names of numbered tags, such as ["O", "B-PER", "I-PER"]. By default, `fit` reads the
            names of entity tags from the metadata of Hugging Face's Parquet files.
        spaced_tags: Whether spaces separate the tags in a string without "|", ";" or ",". By default, `fit` detects it.
        task: "classification" (the default), "regression", "multilabel", "quantile", "segmentation", "tagging",
            "text_pairs", "generation", "autoencoder", "anomaly" or the name of a custom `sparkdl.tasks.Task`. It
            selects the default loss. If a loss implies a task, that task overrides "classification" and "regression".
            A dict selects "multitask" and sets `label_tasks`. Its keys are then the default `label`.
        columns: Encoding by feature name, such as "category" or `Category(hash=1000)`. By default a column's type
            decides.
        numbers: Encoding of the numeric columns that are not in `columns`: a `Number` or a dict of its arguments.
            Without `columns` and `numbers`, all-numeric features form one plain array.
        ambiguous: Features whose values may be codes or quantities. A number or time also gets an embedding per value
            if its values repeat, and a category also becomes a number if many of its values are rare. `fit` adds the
            columns whose kind it has guessed from their values.
        lenient: Features in which a value that cannot be read is missing, with a warning, instead of making its row
            invalid. `fit` adds the columns whose kind it has guessed.
        entries: Names for the elements of vector or array columns, to be used in `features` and `columns`.
        arguments: Maps each argument name of a PyTorch module's `forward` to a column or a group of columns. The
            columns of a group must follow each other in `features`.
        missing: Strings that mean a missing value in tabular features and labels. Surrounding whitespace is ignored.
        weight: Sample weight column.
        key: Columns that identify a row or group. Rows with equal keys share a shard and a validation split.
        text: Columns of text files or partition folders that stay strings although they look like numbers, such as
            "04". If the label is listed, each of its strings is a class.
        shape: Shape of one sample, channels last. Defaults to that of the images or the lists.
        pad: Whether lists may vary in length. Shorter lists than `shape` get zeros at the start, and longer ones lose
            their first steps. `fit` sets it for the sequence networks of the zoo, with the longest list as the shape.
        image: "encoded" decodes PNG, JPEG and similar files, given as bytes, paths or {bytes, path} structs, and needs
            the `image` extra. "spark" reads the structs of Spark's image data source and converts BGR to RGB.
            `fit` recognizes both.
        resize: How images are fitted to `shape`. "stretch" scales each axis, "crop" scales uniformly and crops the
            center, and "none" rejects other sizes.
        crop_fraction: Fraction of each side of a resized image that the center crop keeps. Defaults to 1, or to 0.875
            for a classifier that trains with `RandomResizedCrop`. 0.875 corresponds to resizing to 256 pixels and
            cropping to 224.
        channels: Convert images to 1, 3 or 4 channels.
        pixel_range: The values that become black and white in image files of more than 8 bits, such as (0, 4095).
            `fit` chooses it from a sample, except for a pretrained encoder.
        palette: Whether the classes of masks with a palette are its "indices" or its "colors". `fit` chooses the
            colors if the palettes of a sample contradict each other.
        handle_invalid: What to do with nulls, non-finite values, ragged lists and corrupt images. "error" raises,
            "skip" drops the rows, and "keep" passes null features as NaN and accepts non-finite ones.
        dtype: Training dtype. Integers are stored exactly and converted per batch.
        valid_fraction: Fraction of rows, or of keys, held out for validation. By default, the network's recipe decides.
        valid_column: Boolean column that is true for validation rows.
        valid_time: Column of dates, timestamps or numbers that orders the rows. A first model is validated on the
            latest `valid_fraction` of the rows, by default 15 %. A second model then trains on all rows, and is
            returned.
        valid_gap: The time until a row's label is known: in days, or in the unit of a numeric `valid_time`. The first
            model of a `valid_time` split does not train on the rows within this time before the validation rows. The
            value is also the default of `lake.label_delay`.
        scale: Factor applied to all features. If `scale`, `standardize` and `mean` are all omitted, a named network
            gets inputs of unit scale. Otherwise it defaults to 1.
        standardize: After scaling, subtract the training mean and divide by the standard deviation. False keeps the
            values as they are: it is short for `scale=1`, unless `scale` is set.
        mean: Known mean of each channel after scaling, instead of `standardize`. The channels are the last axis, or
            else the first one of (C, H, W). A flat array also takes one value.
        std: Known standard deviation of each channel. Required with `mean`.
        standardize_target: Train on standardized regression targets. Predictions and metrics keep the original units.
            Applies to losses such as MSE, with an unbounded output layer and at most 100 targets.
        target_mean: Known mean of each target, instead of the training mean.
        target_std: Known standard deviation of each target. Required with `target_mean`.
        target_center: Center of each target for `nn.AsinhScaled`. By default `fit` decides whether to use that
            transform. With it, `target_mean` and `target_std` describe the transformed targets.
        target_width: Width of the transform's linear range for each target. Required with `target_center`.
        unlabelled: Label value that marks rows, pixels of a mask or steps of a sequence to ignore.
        min_category_count: In categorical columns with over 100 distinct values, values with fewer training rows get no
            embedding. A column's own `min_count` or `size` takes precedence. The "tabular" model uses 10. In any
            column, a model stores no category, number or target statistic of fewer than 3 rows, unless you set this to
            1 or 2.
        category_dropout: Trains the embedding for unseen categories by hiding known ones at random. For a value a, a
            column with n rows per category is hidden in a / (a + n) of the rows, within 1 % to 50 %. 0 disables it. The
            "tabular" model uses 10.
        target_statistics: Give the network the mean label and the row count of each value in categorical columns with
            over 100 values, and of their pairs. By default, the "tabular" model does so if rare values predict the
            label. Above 100,000 training rows, that model selects the predictive categories, times and combinations.
        period_statistics: Whether the target statistics of a large table may describe single hours, days or weeks,
            which help only rows from the training period. By default they may, except in retraining.
        statistics_budget_mb: Size of the target statistics, in megabytes. Each column or combination gets an equal
            share, and loses its rarest values beyond that. Defaults to 256.

    Raises:
        ConfigError: If an argument is invalid or two arguments conflict.

    Example:
        >>> spec = DataSpec(["area", "zip"], "price", task="regression", columns={"zip": "category"})
        >>> spec.required_columns
        ('area', 'zip', 'price')
    """

    features: tuple[str, ...]
    label: str | tuple[str, ...] | None = None
    label_tasks: Mapping[str, str] = field(default_factory=dict, hash=False, kw_only=True)
    label_classes: Mapping[str, tuple[bool | int | str, ...]] = field(default_factory=dict, hash=False, kw_only=True)
    label_unit: str | Mapping[str, str] = field(default="", hash=False, kw_only=True)
    tags: tuple[int | str, ...] = field(default=(), kw_only=True)
    tag_names: tuple[str, ...] = field(default=(), kw_only=True)
    spaced_tags: bool | None = field(default=None, kw_only=True)
    columns: Mapping[str, Kind] = field(default_factory=dict, hash=False, kw_only=True)
    numbers: Number | None = field(default=None, kw_only=True)
    ambiguous: tuple[str, ...] = field(default=(), kw_only=True)
    lenient: tuple[str, ...] = field(default=(), kw_only=True)
    entries: Mapping[str, tuple[str, ...]] = field(default_factory=dict, hash=False, kw_only=True)
    arguments: Mapping[str, tuple[str, ...]] = field(default_factory=dict, hash=False, kw_only=True)
    missing: tuple[str, ...] = field(default=("", "?", "NA", "N/A", "NaN", "null"), kw_only=True)
    weight: str | None = None
    key: tuple[str, ...] = ()
    text: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    pad: bool = field(default=False, kw_only=True)
    image: Literal["none", "encoded", "spark"] = "none"
    resize: Literal["none", "stretch", "crop"] = "none"
    crop_fraction: float | None = field(default=None, kw_only=True)
    channels: int | None = None
    pixel_range: tuple[float, float] | None = field(default=None, kw_only=True)
    palette: Literal["indices", "colors"] | None = field(default=None, kw_only=True)
    handle_invalid: Literal["error", "skip", "keep"] = "error"
    dtype: Literal["float32", "float64"] = "float32"
    valid_fraction: float | None = None
    valid_column: str | None = None
    valid_time: str | None = field(default=None, kw_only=True)
    valid_gap: float | None = field(default=None, kw_only=True)
    scale: float | None = None
    standardize: bool | None = None
    mean: tuple[float, ...] | None = None
    std: tuple[float, ...] | None = None
    standardize_target: bool = field(default=True, kw_only=True)
    target_mean: tuple[float, ...] | None = field(default=None, kw_only=True)
    target_std: tuple[float, ...] | None = field(default=None, kw_only=True)
    target_center: tuple[float, ...] | None = field(default=None, kw_only=True)
    target_width: tuple[float, ...] | None = field(default=None, kw_only=True)
    unlabelled: int | None = field(default=None, kw_only=True)
    min_category_count: int | None = field(default=None, kw_only=True)
    category_dropout: float | None = field(default=None, kw_only=True)
    target_statistics: bool | None = field(default=None, kw_only=True)
    period_statistics: bool | None = field(default=None, kw_only=True)
    statistics_budget_mb: float | None = field(default=None, kw_only=True)
    task: str | Mapping[str, str] | _NamedTask | None = field(default=None, kw_only=True, compare=False, repr=False)
    _target: Target = field(default="classes", kw_only=True, compare=False, repr=False, metadata={"is_derived": True})
    # The loss whose domain decides which labels are invalid. Training and scoring set it, and it is not saved.
    _loss: _RestrictedLoss | None = field(
        default=None, kw_only=True, compare=False, repr=False, metadata={"is_derived": True}
    )
    # The least length to which lists of labels are padded, or None if they have one length. It is not saved.
    _label_length: int | None = field(
        default=None, kw_only=True, compare=False, repr=False, metadata={"is_derived": True}
    )
    # The mean share of an image's area in the fit's random resized crops, or None without them. It is not saved.
    _crop_area: float | None = field(
        default=None, kw_only=True, compare=False, repr=False, metadata={"is_derived": True}
    )
    # The image options that were chosen from a sample, and yield to those of a stored model. They are not saved.
    _guessed: tuple[str, ...] = field(
        default=(), kw_only=True, compare=False, repr=False, metadata={"is_derived": True}
    )
    # The value of `valid_time` after which rows validate. It is not saved.
    _cutoff: float | None = field(default=None, kw_only=True, compare=False, repr=False, metadata={"is_derived": True})
    _reading: ReadingOptions | None = field(
        default=None, kw_only=True, compare=False, repr=False, metadata={"is_derived": True}
    )
    # The plain default of `min_category_count`. Unlike a value of that field, it cannot lower `min_stored_rows`.
    _category_count: int = field(default=1, kw_only=True, compare=False, repr=False, metadata={"is_derived": True})

    resolved_valid_fraction = PlainDefault(0.0)
    resolved_scale = PlainDefault(1.0)
    resolved_standardize = PlainDefault(False)
    resolved_category_dropout = PlainDefault(0.0)
    resolved_statistics_budget_mb = PlainDefault(256.0)

    def __post_init__(self) -> None:
        self._normalize_module_arguments()
        self._coerce_arguments()
        self._normalize_label_tasks()
        self._normalize_label_and_tags()
        for name, value, allowed in (
            ("image", self.image, ("none", "encoded", "spark")),
            ("resize", self.resize, ("none", "stretch", "crop")),
            ("channels", self.channels, (None, 1, 3, 4)),
            ("palette", self.palette, (None, "indices", "colors")),
            ("handle_invalid", self.handle_invalid, ("error", "skip", "keep")),
            ("target_statistics", self.target_statistics, (None, True, False)),
            ("period_statistics", self.period_statistics, (None, True, False)),
            ("dtype", self.dtype, ("float32", "float64")),
        ):
            if value not in allowed:
                raise ConfigError(f"data.{name} must be one of {', '.join(map(repr, allowed))}; got {value!r}.")
        for name in ("features", "key", "text", "ambiguous", "lenient"):
            columns = getattr(self, name)
            if not _is_string_tuple(columns) or len(set(columns)) != len(columns):
                raise ConfigError(f"data.{name} must be a list of distinct column names, all strings; got {columns!r}.")
        if not _is_string_tuple(self.tag_names) or len(set(self.tag_names)) < len(self.tag_names):
            raise ConfigError(f"data.tag_names must be a list of distinct strings; got {reprlib.repr(self.tag_names)}.")
        if not _is_string_tuple(self.missing):
            raise ConfigError(f"data.missing must be a list of strings; got {self.missing!r}.")
        self._reconcile_task_and_target()
        self._check_value_ranges()
        self._check_option_conflicts()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DataSpec) and self._list_arguments() == other._list_arguments()

    def __repr__(self) -> str:
        return f"DataSpec({', '.join(f'{name}={value!r}' for name, value in self._list_arguments().items())})"

    def _list_arguments(self) -> dict[str, Any]:
        """Return the public arguments that are not None. A task is described by its name."""
        values = {f.name: getattr(self, f.name) for f in fields(self) if f.repr} | {"task": self.shown_task}
        return {name: value for name, value in values.items() if value is not None}

    def to_dict(self) -> dict[str, Any]:
        """Convert the spec to plain data, for example to store it as JSON.

        Returns:
            The arguments that are set.

        Example:
            >>> DataSpec(["area"], "price", valid_fraction=0.0).to_dict()
            {'features': ['area'], 'label': 'price', 'valid_fraction': 0.0}
        """
        table: dict[str, Any] = _SCHEMA.dump(replace(self, task=self.shown_task))
        return table

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> DataSpec:
        """Build a spec from plain data.

        Args:
            table: Arguments by name, as `to_dict` returns them.

        Returns:
            A spec that equals the original, and trains the same model.

        Raises:
            ConfigError: If a key is unknown or missing, or a value is invalid.
        """
        spec: DataSpec = _SCHEMA.convert_argument(cls, upgrade("spec", table), "spec")
        return spec

    @property
    def reading(self) -> ReadingOptions:
        """The `ReadingOptions` for parsing and encoding rows. A saved model keeps those that it was trained with."""
        return self._reading if isinstance(self._reading, ReadingOptions) else ReadingOptions()

    def with_reading(self, options: ReadingOptions | None) -> DataSpec:
        """Return a copy that reads rows with these options, or with the defaults for None."""
        return replace(self, _reading=options)

    @property
    def target(self) -> Target:
        """Whether the labels are read as "classes" or as "values". The task implies it, until a fit has a loss."""
        return self._target

    def with_target(self, target: Target) -> DataSpec:
        """Return a copy whose labels suit a loss with this `target`. It overrules "classification" and "regression"."""
        is_overruled = self.task_name is None and target != self._target
        return replace(self, _target=target, task=None if is_overruled else self.task)

    def _reconcile_task_and_target(self) -> None:
        task = self.task
        if not isinstance(getattr(task, "name", task), str | None) or isinstance(task, type):
            raise ConfigError(f'data.task must be the name of a task, such as "regression"; got {task!r}.')
        if isinstance(task, str) and task in TARGETS:
            object.__setattr__(self, "_target", TARGETS[task])
        object.__setattr__(self, "task", task or self.shown_task)
        is_custom = not isinstance(task, str | None) and not type(task).__module__.startswith("sparkdl.")
        if is_custom and self.task_name in (SEGMENTATION, TAGGING, GENERATION, MULTITASK):  # they select a label kind
            raise ConfigError(
                f"{self.task_name!r} is the name of a built-in task. Give {type(task).__name__} another name."
            )

    @property
    def task_name(self) -> str | None:
        """The name in `task`, or None for the two names that only imply `target` and that a loss overrules."""
        name = self.task if isinstance(self.task, str | None) else cast(_NamedTask, self.task).name
        return None if name in TARGETS else name

    @property
    def shown_task(self) -> str | None:
        """The name of the task in dumps and messages, or None for the default."""
        return self.task_name or ("regression" if self._target == "values" else None)

    @property
    def declares_classification(self) -> bool:
        """Whether the user explicitly chose the default task, "classification". Saved specs do not record this."""
        return self.task == "classification"

    @property
    def task_state(self) -> dict[str, Any] | None:
        """What the attached task has learned from the data, if anything."""
        return None if isinstance(self.task, str | Mapping | None) else self.task.to_json()

    @property
    def target_maker(self) -> _NamedTask | None:
        """The attached task if it computes the targets in place of a label column, and otherwise None."""
        return None if isinstance(self.task, str | Mapping | None) or self.task.needs_label else self.task

    def restrict_labels(self, loss: _RestrictedLoss) -> DataSpec:
        """Return a spec for which a row is invalid if its label is outside the domain of `loss`."""
        if getattr(loss, "pads_targets", False) and not self.pads_labels:
            return self.pad_labels(1).restrict_labels(loss)
        restricted = loss if loss.has_target_domain else None
        return self if restricted is self._loss else replace(self, _loss=restricted)

    @property
    def pads_labels(self) -> bool:
        """Whether the label column holds lists of varying length, which are padded with -100."""
        return self._label_length is not None or self.has_steps

    @property
    def label_length(self) -> int | None:
        """The least length to which lists of labels are padded, or None if they have one length."""
        return self._label_length

    def pad_labels(self, length: int) -> DataSpec:
        """Return a copy whose lists of labels may vary in length.

        Args:
            length: The least length to which the lists are padded.

        Returns:
            The new spec.
        """
        return replace(self, _label_length=length)

    @property
    def has_masks(self) -> bool:
        """Whether the label has one class per pixel."""
        return self.task_name == SEGMENTATION

    @property
    def has_steps(self) -> bool:
        """Whether the label is a list with one class per word or time step."""
        return self.task_name == TAGGING

    @property
    def has_answers(self) -> bool:
        """Whether the label is the answer of a language model."""
        return self.task_name == GENERATION

    @property
    def splits_by_prompt(self) -> bool:
        """Whether the random validation split keeps all rows with the same prompt in the same set."""
        has_prompts = self.has_answers and all(getattr(k, "modality", "") != "audio" for k in self.columns.values())
        return has_prompts and self.reading.splits_by_prompt and not self.key

    @property
    def label_position(self) -> str:
        """The unit of a label with many classes per row: "pixel" or "step". Empty for other labels."""
        return "pixel" if self.has_masks else "step" if self.has_steps else ""

    @property
    def crop_area(self) -> float | None:
        """The mean share of an image's area in a fit's random resized crops. If set, the shards keep whole images."""
        return self._crop_area

    @property
    def random_valid_fraction(self) -> float:
        """The share of the rows that validate by their hash."""
        return 0.0 if self.valid_time else self.resolved_valid_fraction

    @property
    def valid_cutoff(self) -> float | None:
        """The value of `valid_time` after which rows validate, once a fit has chosen that value."""
        return self._cutoff

    def with_valid_cutoff(self, cutoff: float) -> DataSpec:
        """Return a copy whose rows validate if their `valid_time` exceeds `cutoff`."""
        return replace(self, _cutoff=cutoff)

    def with_augmentations(self, steps: Iterable[object]) -> DataSpec:
        """Return a copy whose images are stored as these augmentations need them."""
        area = next((sum(step.scale) / 2 for step in steps if isinstance(step, RandomResizedCrop)), None)
        return self if area == self._crop_area else replace(self, _crop_area=area)

    def _normalize_module_arguments(self) -> None:
        """Convert the values of `arguments` to tuples, and expand a dict in `features`."""
        features: object = self.features
        given: object = features if isinstance(features, Mapping) else self.arguments or {}
        if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
            raise ConfigError(f'data.arguments must map names to columns, as in {{"x": ["a", "b"]}}; got {given!r}.')
        groups = {name: _to_tuple(columns) for name, columns in given.items()}
        grouped = [column for columns in groups.values() for column in columns]
        names = tuple(grouped) if given is features else _to_tuple(features)
        for name, columns in groups.items():
            start = names.index(columns[0]) if columns and columns[0] in names else None
            if start is None or names[start : start + len(columns)] != columns or max(map(grouped.count, columns)) > 1:
                raise ConfigError(
                    f"The columns of data.arguments.{name} must follow each other in data.features, and belong to no "
                    f"other argument; got {list(columns)}. Correct one of them."
                )
        object.__setattr__(self, "features", names)
        object.__setattr__(self, "arguments", groups)

    def _coerce_arguments(self) -> None:
        """Normalize the arguments: sequences to tuples, and column encodings to objects such as `Number`."""
        scaling = ("mean", "std", "target_mean", "target_std", "target_center", "target_width")
        names = ("features", "key", "text", "ambiguous", "lenient", "missing", "tag_names")
        for name in (*names, "shape", "pixel_range", *scaling):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, _to_tuple(value))
        columns: object = self.columns or {}
        if not isinstance(columns, Mapping):
            raise ConfigError(
                f'data.columns must map column names to kinds, as in {{"id": "category"}}; got {columns!r}.'
            )
        object.__setattr__(self, "columns", {name: parse_column_kind(name, kind) for name, kind in columns.items()})
        object.__setattr__(self, "numbers", _parse_numeric_column_encoding(self.numbers))
        if self.standardize is not None and not self.standardize:  # `scale` alone tells whether the scaling is omitted
            object.__setattr__(self, "scale", self.resolved_scale)
            object.__setattr__(self, "standardize", None)
        for name in ("weight", "valid_column", "valid_time"):
            if not isinstance(value := getattr(self, name), str | None):
                raise ConfigError(f"data.{name} must be the name of one column; got a {type(value).__name__}.")

    def _normalize_label_tasks(self) -> None:
        """Move a dict in `task` to `label_tasks`, and validate it."""
        tasks: Any = self.task if isinstance(self.task, Mapping) else self.label_tasks
        if not isinstance(tasks, Mapping) or not all(task in [*TARGETS] for task in tasks.values()):
            raise ConfigError(f'The task of each label must be "classification" or "regression"; got {tasks!r}.')
        if tasks is self.task or (tasks and self.task is None and self.label):
            object.__setattr__(self, "task", MULTITASK)
            object.__setattr__(self, "label", self.label or tuple(tasks))
        object.__setattr__(self, "label_tasks", dict(tasks))
        object.__setattr__(self, "label_classes", {name: _to_tuple(v) for name, v in self.label_classes.items()})

    def _normalize_label_and_tags(self) -> None:
        """Validate the label columns and the multi-label classes (`tags`). Unwrap a one-element list of columns."""
        label: object = self.label
        if not isinstance(label, str | None):
            names = _to_tuple(label)
            if not names or not _is_string_tuple(names) or len(set(names)) < len(names):
                raise ConfigError(
                    "data.label must be the name of one column, or a list of distinct names; got "
                    f"{reprlib.repr(label)}."
                )
            object.__setattr__(self, "label", names if len(names) > 1 else names[0])
        object.__setattr__(self, "tags", tags := _to_tuple(self.tags))
        if not tags:
            return
        if set(map(type, tags)) not in ({int}, {str}) or len(set(tags)) < len(tags):
            raise ConfigError(f"data.tags must be distinct, and all strings or all integers; got {reprlib.repr(tags)}.")
        if len(self.label_columns) > 1:
            raise ConfigError(f"data.tags needs a single label column that holds lists; got {self.label_name}.")
        object.__setattr__(self, "standardize_target", False)

    def _check_value_ranges(self) -> None:
        if not self.features:
            raise ConfigError("data.features must name at least one column; got none.")
        if self.shape is not None and not (self.shape and all(isinstance(n, int) and n > 0 for n in self.shape)):
            raise ConfigError(f"data.shape must be a list of positive sizes; got {self.shape}.")
        check_limit("The product of data.shape", math.prod(self.shape or ()), MAX_SAMPLE_VALUES)
        if self.crop_fraction is not None and not 0.0 < self.crop_fraction <= 1.0:
            raise ConfigError(f"data.crop_fraction must be in (0, 1]; got {self.crop_fraction}. 1 keeps whole images.")
        span = self.pixel_range
        if span is not None and not (len(span) == 2 and -math.inf < span[0] < span[1] < math.inf):
            raise ConfigError(f"data.pixel_range must be two finite, rising values, such as [0, 4095]; got {span}.")
        if not 0.0 <= self.resolved_valid_fraction < 1.0:
            raise ConfigError(f"data.valid_fraction must be in [0, 1); got {self.valid_fraction}.")
        for name, lowest in (("min_category_count", 1), ("category_dropout", 0), ("statistics_budget_mb", 0.01)):
            if not lowest <= resolve_field(self, name) < math.inf:
                raise ConfigError(f"data.{name} must be finite and at least {lowest}; got {getattr(self, name)}.")
        if not math.isfinite(self.resolved_scale) or self.scale == 0.0:
            raise ConfigError(f"data.scale must be finite and nonzero; got {self.scale}. Use 1.0 for no scaling.")

        self._check_scaling("mean", "std", "channel")
        self._check_scaling("target_mean", "target_std", "target")
        self._check_scaling("target_center", "target_width", "target")

    def _check_scaling(self, shift: str, scale: str, axis_name: str) -> None:
        """Raise ConfigError unless the fields `shift` and `scale` are finite, equally long and valid."""
        shifts = getattr(self, shift) or ()
        scales = getattr(self, scale) or ()
        if (getattr(self, shift) is None) != (getattr(self, scale) is None) or len(shifts) != len(scales):
            raise ConfigError(
                f"data.{shift} and data.{scale} need one value per {axis_name}; got {shifts} and {scales}."
            )
        if not all(map(math.isfinite, shifts + scales)) or min(scales, default=1.0) <= 0:
            raise ConfigError(f"data.{shift} must be finite and data.{scale} positive; got {shifts}, {scales}.")

    def _check_option_conflicts(self) -> None:
        if self.standardize and self.mean is not None:
            raise ConfigError("data.standardize and data.mean cannot be combined. Remove one of them.")
        if self.valid_fraction and self.valid_column:
            raise ConfigError("data.valid_fraction and data.valid_column cannot be combined. Remove one of them.")
        if self.valid_gap is not None and (self.valid_time is None or self.valid_gap not in NON_NEGATIVE["within"]):
            raise ConfigError(
                f"data.valid_gap must be a number of days, at least 0, and needs data.valid_time; got "
                f"{self.valid_gap!r} with the time column {self.valid_time!r}."
            )
        if self.valid_time is not None and self.valid_column:
            raise ConfigError("data.valid_time and data.valid_column cannot be combined. Remove one of them.")
        features = set(self.features)
        for name in self.label_columns:
            if name in features:
                raise ConfigError(f"column {name!r} is both a feature and the label. Remove it from data.features.")
        for name in self.text:
            if name not in features and name not in (*self.label_columns, *self.key):
                raise ConfigError(
                    f"data.text names {name!r}, which is not a feature, label or key. Remove it from data.text."
                )
        for name in self.columns:
            if name not in features:
                raise ConfigError(
                    f"data.columns describes {name!r}, which is not in data.features. Correct one of them."
                )
        for name in self.ambiguous:
            if name not in features:
                raise ConfigError(f"data.ambiguous names {name!r}, which is not in data.features. Correct one of them.")
        if self.image == "none":
            for name, is_set in (("channels", self.channels is not None), ("resize", self.resize != "none")):
                if is_set:
                    raise ConfigError(f'data.{name} applies to encoded images only. Set data.image = "encoded".')
        elif self.resize != "none" and self.shape is None:
            raise ConfigError(f'data.resize = "{self.resize}" needs a target size. Set data.shape.')
        elif self.shape is not None and (len(self.shape) != 3 or self.shape[2] != (self.channels or self.shape[2])):
            raise ConfigError(
                f"data.shape of images must be (height, width, channels); got {self.shape} with "
                f"data.channels = {self.channels}."
            )
        elif self.shape is not None and self.shape[2] not in (1, 3, 4):
            raise ConfigError(
                f"data.shape of images must be (height, width, channels), with 1, 3 or 4 channels; got {self.shape}. "
                "Put the channels last."
            )

    @property
    def label_columns(self) -> tuple[str, ...]:
        """Names of the label columns. Empty if there is no label."""
        return (self.label,) if isinstance(self.label, str) else self.label or ()

    @property
    def label_name(self) -> str:
        """The label columns as one string, for titles and messages."""
        return ", ".join(self.label_columns)

    @property
    def resolved_min_category_count(self) -> int:
        """The value of `min_category_count`, or its plain default."""
        return self._category_count if self.min_category_count is None else self.min_category_count

    @property
    def min_stored_rows(self) -> int:
        """The minimum number of training rows of a category, number or target statistic that a model stores.

        An explicit `min_category_count` can lower it.
        """
        if not self.reading.hides_rare_values:
            return 1
        return min(self.min_category_count or MIN_STORED_ROWS, MIN_STORED_ROWS)

    @property
    def required_columns(self) -> tuple[str, ...]:
        """Names of all source columns that the spec uses, without duplicates."""
        single = (*self.label_columns, self.weight, self.valid_column, self.valid_time)
        sources = {entry: name for name, entries in self.entries.items() for entry in entries}
        features = (sources.get(name, name) for name in self.features)
        return tuple(dict.fromkeys((*features, *(c for c in single if c is not None), *self.key)))

    def check_for_training(self, num_shards: int, has_validation_set: bool) -> None:
        """Check that the label, shard count and validation settings are usable for training.

        Args:
            num_shards: Number of shards.
            has_validation_set: Whether there is a separate validation set.

        Raises:
            ConfigError: If the label is not set, `num_shards` is below 1, or validation data is specified twice.
        """
        if self.label is None and self.target_maker is None:
            raise ConfigError("data.label is required to train or evaluate. Set it to the target column.")
        if num_shards < 1:
            raise ConfigError(f"The number of shards must be at least 1; got {num_shards}.")
        if has_validation_set and (self.valid_fraction or self.valid_column or self.valid_time):
            raise ConfigError(
                "A separate validation set cannot be combined with data.valid_fraction or data.valid_column, or with "
                "data.valid_time. Remove one of them."
            )

    def for_scoring(self) -> DataSpec:
        """Return a copy that reads only the features, without label, weight, key or validation split."""
        spec = self if self.target_maker is None else replace(self, task=None)
        spec = spec.with_augmentations(())
        spec = spec if spec.reading.folds_units else spec.with_reading(spec.reading._replace(folds_units=True))
        unsplit = replace(spec, valid_fraction=0.0, valid_column=None, valid_time=None, valid_gap=None, _cutoff=None)
        return replace(unsplit, label=None, weight=None, key=(), text=())


def forbids_cropping(spec: DataSpec) -> bool:
    """Return whether the label holds amounts, such as positions or counts, which a crop of the image would falsify."""
    has_probabilities = spec.tags or getattr(spec._loss, "from_logits", False)
    is_regression = spec.label is not None and spec.target == "values" and not has_probabilities
    return is_regression and spec.reading.preserves_images


def add_guesses(spec: DataSpec, **options: Any) -> DataSpec:
    """Return a copy of `spec` with automatically chosen image `options`, and record their names as guessed."""
    return replace(spec, **options, _guessed=(*spec._guessed, *options))


def decode_like_torchvision(spec: DataSpec) -> DataSpec:
    """Return a copy of `spec` whose images get exactly the pixels of torchvision's `Resize` and `CenterCrop`."""
    return spec.with_reading(spec.reading._replace(reduces_jpegs=False, crops_after_resizing=True))


def imply_pixel_scale(spec: DataSpec) -> DataSpec:
    """Return `spec` with `scale` 1/255 for uint8 images, if `scale` is omitted and `mean` and `std` are in [0, 1]."""
    values = (*(spec.mean or ()), *(spec.std or ()))
    is_implied = spec.scale is None and values and all(0 <= value <= 1 for value in values)
    return replace(spec, scale=1 / 255) if is_implied else spec


def list_guesses(spec: DataSpec) -> tuple[str, ...]:
    """Return the names of the options that `add_guesses` has set in `spec`."""
    return spec._guessed


def set_default_category_count(spec: DataSpec, count: int) -> DataSpec:
    """Set the default of `min_category_count`. Unlike an explicit value, it does not lower `min_stored_rows`."""
    return replace(spec, _category_count=count)


def inherit_category_options(spec: DataSpec, stored: DataSpec, given: DataSpec) -> DataSpec:
    """Return `spec` with a `stored` model's options for categories, except those that the user's spec `given` sets."""
    names = ("min_category_count", "category_dropout", "statistics_budget_mb")
    inherited = {name: getattr(stored, name) for name in names if getattr(given, name) is None}
    return replace(spec, **inherited, _category_count=stored._category_count)


def list_unset_options(spec: DataSpec) -> list[str]:
    """List the `OMITTABLE` fields for which neither the user nor a rule has chosen a value."""
    chosen = () if spec._category_count == DataSpec._category_count else ("min_category_count",)
    return [name for name in OMITTABLE if getattr(spec, name) is None and name not in chosen]


def spec_to_json(spec: DataSpec) -> dict[str, Any]:
    """Return the entries that describe the spec in a stored `DataInfo`."""
    table = asdict(replace(spec, columns={}, numbers=None, _loss=None))
    table = {name: value for name, value in table.items() if not name.startswith("_")}
    table |= {name: resolve_field(spec, name) for name in list_omitted(spec)}
    table |= {"task": spec.task_name, "target": spec.target}
    if not spec.task_name:
        del table["task"]
    table["columns"] = {name: kind_to_json(kind) for name, kind in spec.columns.items()}
    table["numbers"] = None if spec.numbers is None else kind_to_json(spec.numbers)
    reading = spec.reading._asdict()
    del reading["hides_rare_values"], reading["doubts_classes"]
    is_lowered = spec.min_category_count is not None and spec.min_category_count < MIN_STORED_ROWS
    lowered = {"stores_rare_values": True} if is_lowered else {}
    return {"spec": table, "omitted": list_unset_options(spec), "reading": reading, **lowered}


def spec_from_json(data: Mapping[str, Any]) -> DataSpec:
    """Rebuild the spec of a stored `DataInfo`."""
    data = upgrade("data", data)
    table: dict[str, Any] = {key: tuple(v) if isinstance(v, list) else v for key, v in data["spec"].items()}
    table["columns"] = {name: kind_from_json(kind) for name, kind in table.get("columns", {}).items()}
    table["entries"] = {name: tuple(entries) for name, entries in table.get("entries", {}).items()}
    table["numbers"] = kind_from_json(table["numbers"]) if table.get("numbers") else None
    if table.get("standardize") is False:
        del table["standardize"]  # `scale` tells whether the scaling was omitted
    if table.get("min_category_count", MIN_STORED_ROWS) < MIN_STORED_ROWS and not data.get("stores_rare_values"):
        table["_category_count"] = table.pop("min_category_count")  # the user has not set it
    table["_target"] = table.pop("target", "classes")
    table["_reading"] = ReadingOptions(**data["reading"])
    return DataSpec(**{name: value for name, value in table.items() if name not in data.get("omitted", ())})


def _to_tuple(value: Any) -> tuple[Any, ...]:
    """Convert an iterable or a single value to a tuple of Python objects. Sets are sorted, for a reproducible order."""
    if isinstance(value, str) or not isinstance(value, Iterable):
        value = [value]
    items = sorted(value, key=str) if isinstance(value, set | frozenset) else value
    return tuple(item.item() if isinstance(item, np.generic) else item for item in items)


def _parse_numeric_column_encoding(value: object) -> Number | None:
    """Build the `Number` encoding for numeric columns from a dict of its arguments or a scaling name ("quantile")."""
    if value is None or isinstance(value, Number):
        return value
    number: Number = Schema().convert_argument(Number, {"scale": value} if isinstance(value, str) else value, "numbers")
    return number


def _is_string_tuple(values: object) -> bool:
    return isinstance(values, tuple) and all(isinstance(value, str) for value in values)
