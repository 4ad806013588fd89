"""The description of a training dataset that is sent to workers and saved with the model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.columns.encoder import Preparation, TableEncoder, match_training_types
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.kinds.times import TimeFeatureEncoder
from sparkdl.columns.labels.formats import get_label_format
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.columns.text.lengths import RowLengths
from sparkdl.columns.text.values import max_batch_rows
from sparkdl.data.corrections import Corrections
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.spec import DataSpec, spec_from_json, spec_to_json
from sparkdl.data.stats.input_profile import InputProfile
from sparkdl.data.stats.label_stats import LabelSummary
from sparkdl.data.threshold import DecisionThreshold, find_evident_positive
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT
from sparkdl.storage.upgrade import upgrade

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder


TargetScale = tuple[tuple[float, ...], tuple[float, ...]]


@dataclass(frozen=True)
class DataInfo:
    """Shapes, row counts, classes and fitted preprocessing of a training dataset. Available as `model.data`.

    Attributes:
        spec: The data spec used for training.
        shape: Shape of one input sample.
        target_shape: Shape of one target, () for scalars.
        train_counts: Number of training rows in each shard.
        valid_counts: Number of validation rows in each shard.
        preprocess: Fitted transform from stored features to network inputs.
        labels: Class labels, or None for regression.
        checksum: Sums of the training and validation row hashes, independent of row order. Empty in the oldest models.
        target_scale: Means and standard deviations of the targets, if the network predicts standardized values.
        class_counts: Number of training rows with positive weight in each class, or of their pixels or steps.
        refused: How many invalid rows were skipped, as a phrase.
        csv: Reader options that the user set for the CSV or JSON training files.
        detected: Separator and value formats detected in those files, or else the number format of text labels.
        vectors: Spark ML attribute metadata of the training columns.
        profile: Statistics of a sample of the inputs, for planning a fit. They are not saved.
        lengths: The token counts of the training rows, if a transformer in the network reads them.
        threshold: The decision threshold from `TrainedModel.with_threshold`, or None.
    """

    spec: DataSpec
    shape: Shape
    target_shape: Shape
    train_counts: tuple[int, ...]
    valid_counts: tuple[int, ...]
    preprocess: Preparation
    labels: LabelMap | None = None
    checksum: str = ""
    target_scale: TargetScale | None = None
    class_counts: tuple[int, ...] | None = None
    refused: str = ""
    csv: Mapping[str, Any] = field(default_factory=dict)
    detected: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    vectors: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    profile: InputProfile | None = field(default=None, kw_only=True, compare=False, repr=False)
    lengths: RowLengths | None = field(default=None, kw_only=True, compare=False, repr=False)
    threshold: DecisionThreshold | None = field(default=None, kw_only=True)
    # The positive class of a stored or an initial model, which takes precedence over the names.
    _positive: int | None = field(default=None, kw_only=True, compare=False, repr=False)
    # The image columns that held paths in training, and may therefore do so in requests.
    _path_columns: tuple[str, ...] = field(default=(), kw_only=True, compare=False, repr=False)
    _label_summary: LabelSummary = field(default=LabelSummary(), kw_only=True, compare=False, repr=False)
    # Targets (N, K) of some training rows, from which a task chooses their encoding. They are not saved.
    _target_sample: Array | None = field(default=None, kw_only=True, compare=False, repr=False)

    @property
    def classes(self) -> tuple[Label, ...]:
        """The class labels in index order. Empty unless each row belongs to one class."""
        return () if self.labels is None else self.labels.classes

    @property
    def positive(self) -> int:
        """The index of the positive class: the threshold's, else the stored one, else the evident one, else 1.

        :meta private:
        """
        if self.threshold is not None and self.threshold.positive is not None:
            return self.threshold.positive
        return self._get_own_positive()

    def _get_own_positive(self) -> int:
        index = find_evident_positive(self.classes) if self._positive is None else self._positive
        return 0 if index == 0 else 1

    def inherit_decisions(self, parent: DataInfo) -> DataInfo:
        """Return a copy with the positive class and the threshold of an earlier model of the same label.

        Classes are matched by name. If the positive one is absent, nothing is inherited.

        :meta private:
        """
        if self.spec.label_columns != parent.spec.label_columns or bool(self.classes) != bool(parent.classes):
            return self
        if not parent.classes:
            return replace(self, threshold=parent.threshold)
        index = {i: self.classes.index(label) for i, label in enumerate(parent.classes) if label in self.classes}
        if parent.positive not in index:
            return self
        threshold = parent.threshold and replace(parent.threshold, positive=index[parent.positive])
        own = index.get(parent._get_own_positive()) if len(self.classes) == 2 else None
        return replace(self, threshold=threshold, _positive=own)

    @property
    def train_rows(self) -> int:
        """Total number of training rows."""
        return sum(self.train_counts)

    @property
    def valid_rows(self) -> int:
        """Total number of validation rows."""
        return sum(self.valid_counts)

    @property
    def can_select_epoch(self) -> bool:
        """Whether the validation rows have enough of the classes to compare epochs."""
        return self._label_summary.can_select_epoch

    @property
    def has_default_scaling(self) -> bool:
        """Whether the fit has chosen to standardize the features, which the spec does not ask for."""
        is_standardized = isinstance(self.preprocess, Preprocess) and self.preprocess.mean is not None
        return is_standardized and not self.spec.standardize and self.spec.mean is None

    @property
    def encoders(self) -> dict[str, Encoder]:
        """The pretrained encoders by column name. A fine-tuned encoder's weights are in the model's parameters."""
        kinds = self.preprocess.column_kinds if isinstance(self.preprocess, TableEncoder) else {}
        return {name: kind.get_encoder() for name, kind in select_pretrained(kinds).items()}

    @property
    def max_batch_rows(self) -> int | None:
        """How many rows may be preprocessed at once, to bound the memory of text, image and sparse vector columns.

        None if the data has no such column and therefore needs no limit.
        """
        return max_batch_rows(self.preprocess.columns) if isinstance(self.preprocess, TableEncoder) else None

    @cached_property
    def scoring_spec(self) -> DataSpec:
        """The DataSpec for reading features for prediction, with the sample shape and column encodings of training."""
        spec = self.spec.for_scoring()
        if isinstance(self.preprocess, TableEncoder):
            return replace(spec, columns=self.add_file_formats(self.preprocess.column_kinds), numbers=None)
        return replace(spec, shape=self.shape)

    @property
    def scoring_preprocess(self) -> Preparation:
        """The preprocessing of new rows, whose categories may have another letter case.

        :meta private:
        """
        return self.preprocess.scoring_encoder if isinstance(self.preprocess, TableEncoder) else self.preprocess

    @property
    def evaluation_spec(self) -> DataSpec:
        """The DataSpec for reading labeled test data: features encoded as in training, and no validation split."""
        spec = self.spec
        text = tuple(name for name in spec.text if name == spec.label)
        return replace(
            self.scoring_spec,
            label=spec.label,
            task=spec.task,
            weight=spec.weight,
            text=text,
            standardize=None,
            standardize_target=False,
        )

    def match_training_column_types(self, packing: RowStorageSpec) -> RowStorageSpec:
        """Check the column types of new data against the training data.

        Args:
            packing: How the new data's columns are read and stored, from `resolve_column_storage` for `scoring_spec` or
                `evaluation_spec`.

        Returns:
            The same settings, adjusted to convert each column to its type in training.

        Raises:
            DataError: If a column cannot be converted.
        """
        if packing.label is not None:
            known = get_label_format(self.detected, self.spec.label_name)
            packing = replace(packing, _corrections=Corrections(known_label_format=known))
        if packing.features.kind == "scalars":
            found = map(self.detected.get("columns", {}).get, packing.features.columns)
            formats = tuple(each if each in (DECIMAL_POINT, DECIMAL_COMMA) else "" for each in found)
            return replace(packing, features=replace(packing.features, formats=formats))
        return match_training_types(packing, self.scoring_preprocess)

    def add_file_formats(self, kinds: Mapping[str, Kind]) -> dict[str, Kind]:
        """Make column kinds read strings in the number and date formats of the training files."""
        formats = self.detected.get("columns", {})
        return {name: kind.with_format(formats[name]) if name in formats else kind for name, kind in kinds.items()}

    def encode_stored_labels(self, stored: Array) -> Array:
        """Convert the labels of a fit's shards to int64 class indices or float64 targets. Ignored positions get -1."""
        if self.labels is None:
            return stored.astype(np.float64, copy=False)
        shape = self.shape if self.spec.pad else self.target_shape
        return get_label_kind(self.spec).encode(self.spec, stored, self.labels, shape)

    def get_shard_start_row(self, shard_index: int) -> int:
        """Find the global index of a shard's first training row.

        Args:
            shard_index: Index of the shard.

        Returns:
            The total number of training rows in all earlier shards.
        """
        return sum(self.train_counts[:shard_index])

    def to_json(self) -> dict[str, Any]:
        """Return the dataset description as a JSON-serializable dict, to save with a model."""
        return {
            **spec_to_json(self.spec),
            "shape": list(self.shape),
            "target_shape": list(self.target_shape),
            "train_counts": list(self.train_counts),
            "valid_counts": list(self.valid_counts),
            "preprocess": self.preprocess.to_json(),
            "labels": None if self.labels is None else self.labels.to_json(),
            "checksum": self.checksum,
            "target_scale": self.target_scale and [list(part) for part in self.target_scale],
            "class_counts": self.class_counts and list(self.class_counts),
            "refused": self.refused,
            "csv": dict(self.csv),
            "detected": dict(self.detected),
            "vectors": dict(self.vectors),
            **({"path_columns": list(self._path_columns)} if self._path_columns else {}),
            **({"lengths": self.lengths.to_json()} if self.lengths else {}),
            **({"positive": self._get_own_positive()} if len(self.classes) == 2 else {}),
            **({"threshold": asdict(self.threshold)} if self.threshold else {}),
            **({"task": state} if (state := self.spec.task_state) is not None else {}),
        }

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> DataInfo:
        """Rebuild the data description from its saved form.

        Args:
            data: A dict that `to_json` returned.

        Returns:
            The restored data description.
        """
        fitted = data["preprocess"]
        preprocess = TableEncoder.from_json(fitted) if "table" in fitted else Preprocess.from_json(fitted)
        return cls(
            spec_from_json(data),
            preprocess.shape if isinstance(preprocess, TableEncoder) else tuple(data["shape"]),
            tuple(data["target_shape"]),
            tuple(data["train_counts"]),
            tuple(data["valid_counts"]),
            preprocess,
            None if data["labels"] is None else LabelMap.from_json(data["labels"]),
            data.get("checksum", ""),
            _parse_target_mean_and_std(data.get("target_scale")),
            tuple(data["class_counts"]) if data.get("class_counts") else None,
            data.get("refused", ""),
            dict(data.get("csv", {})),
            detected=dict(data.get("detected", {})),
            vectors=dict(data.get("vectors", {})),
            lengths=RowLengths.from_json(data["lengths"]) if "lengths" in data else None,
            threshold=DecisionThreshold(**data["threshold"]) if "threshold" in data else None,
            _positive=upgrade("data", data).get("positive"),
            _path_columns=tuple(data.get("path_columns", ())),
        )


def get_statistics(info: DataInfo) -> TargetStatistics | None:
    """Return the target statistics, if the model reads any."""
    return info.preprocess.statistics if isinstance(info.preprocess, TableEncoder) else None


def find_ordering_time(info: DataInfo) -> tuple[TimeFeatureEncoder, slice] | None:
    """Return the encoder that marks rows after the training period, if any, and the network inputs that it fills."""
    for feature, at in info.preprocess.iter_slices() if isinstance(info.preprocess, TableEncoder) else ():
        if isinstance(feature, TimeFeatureEncoder) and feature.marks_later:
            return feature, at
    return None


def replace_statistics(info: DataInfo, statistics: TargetStatistics | None) -> DataInfo:
    """Return the description of a table with other target statistics, and without the counts of its values."""
    assert isinstance(info.preprocess, TableEncoder)
    encoder = replace(info.preprocess, statistics=statistics, value_counts=None)
    return replace(info, preprocess=encoder, shape=encoder.shape)


def encode_out_of_fold(info: DataInfo, stored: Array) -> Array:
    """Convert the features of a fit's shards to network inputs that do not depend on their own labels."""
    fitted = info.preprocess
    return fitted(stored, out_of_fold=True) if isinstance(fitted, TableEncoder) else fitted(stored)


def encode_keys(info: DataInfo, stored: Array, *, out_of_fold: bool) -> Array:
    """Return the folds and the keys (1 + J, N) of stored features, without the work of the other network inputs."""
    assert isinstance(info.preprocess, TableEncoder)
    return info.preprocess.encode_keys(stored, out_of_fold)


def _parse_target_mean_and_std(stored: Any) -> TargetScale | None:
    """Parse the saved means and standard deviations of the regression targets.

    Older models saved a flat list that was never applied to the outputs, so that format is ignored.
    """
    return (tuple(stored[0]), tuple(stored[1])) if stored and isinstance(stored[0], list) else None
