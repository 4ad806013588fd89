"""What is known of the data of a fit once they are spooled: small, and kept with the model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from sparkdl._typing import Shape
from sparkdl.data.labels import LabelMap
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import Packing
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.column_types import kind_from_json, kind_to_json
from sparkdl.data.tabular.encoder import Preparation, TableEncoder, match_model

__all__ = ["DataInfo", "TargetScale"]

TargetScale = tuple[tuple[float, ...], tuple[float, ...]]


@dataclass(frozen=True)
class DataInfo:
    """What workers and models must know of the data.

    shape, target_shape: of one sample, () for scalar targets. train_counts, valid_counts: rows of each shard.
    labels: classes and their indices, None for values. preprocess: from stored features to those of the network.
    checksum: sums of the hashes of all training and all validation rows, as text: the same wherever the rows lie and in
    whatever order. Empty in descriptions that version 0.1.0 wrote. target_scale: means and deviations of a target's
    entries, where the network's outputs are standardised values. class_counts: training rows of each class that weigh
    something. refused: in words, the rows that cannot be used. csv: options by which Spark read CSV files of them.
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

    @property
    def train_rows(self) -> int:
        """Training rows of all shards."""
        return sum(self.train_counts)

    @property
    def valid_rows(self) -> int:
        """Validation rows of all shards."""
        return sum(self.valid_counts)

    @property
    def scoring_spec(self) -> DataSpec:
        """How the features of further data are read for the same model: columns of a table as what they were taken."""
        spec = self.spec.for_scoring()
        if isinstance(self.preprocess, TableEncoder):
            return replace(spec, columns=self.preprocess.kinds, numbers=None)
        return replace(spec, shape=self.shape)

    @property
    def evaluation_spec(self) -> DataSpec:
        """The same with label and weight; no rows are held out."""
        spec = self.spec
        text = tuple(name for name in spec.text if name == spec.label)
        return replace(
            self.scoring_spec,
            label=spec.label,
            weight=spec.weight,
            text=text,
            standardize=False,
            standardize_target=False,
        )

    def checked(self, packing: Packing) -> Packing:
        """A packing of further data by `scoring_spec`, once its columns are known to hold what the model has learnt.

        Errors: DataError where a column has changed its type since.
        """
        return match_model(packing, self.preprocess)

    def train_offset(self, part: int) -> int:
        """The number, among all training rows, of a shard's first."""
        return sum(self.train_counts[:part])

    def to_json(self) -> dict[str, Any]:
        """Plain values, for a model's description."""
        return {
            "spec": _plain_spec(self.spec),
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
        }

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> DataInfo:
        spec: dict[str, Any] = {key: tuple(v) if isinstance(v, list) else v for key, v in data["spec"].items()}
        spec["columns"] = {name: kind_from_json(kind) for name, kind in spec.get("columns", {}).items()}
        spec["entries"] = {name: tuple(entries) for name, entries in spec.get("entries", {}).items()}
        spec["numbers"] = kind_from_json(spec["numbers"]) if spec.get("numbers") else None
        learnt = data["preprocess"]
        preprocess = TableEncoder.from_json(learnt) if "table" in learnt else Preprocess.from_json(learnt)
        return cls(
            DataSpec(**spec),
            preprocess.shape if isinstance(preprocess, TableEncoder) else tuple(data["shape"]),
            tuple(data["target_shape"]),
            tuple(data["train_counts"]),
            tuple(data["valid_counts"]),
            preprocess,
            None if data["labels"] is None else LabelMap.from_json(data["labels"]),
            data.get("checksum", ""),
            _target_scale(data.get("target_scale")),
            tuple(data["class_counts"]) if data.get("class_counts") else None,
            data.get("refused", ""),
            dict(data.get("csv", {})),
            detected=dict(data.get("detected", {})),
            vectors=dict(data.get("vectors", {})),
        )


def _target_scale(found: Any) -> TargetScale | None:
    """As described. What older versions tell of is none of the outputs, but was in the network, if anywhere."""
    return (tuple(found[0]), tuple(found[1])) if found and isinstance(found[0], list) else None


def _plain_spec(spec: DataSpec) -> dict[str, Any]:
    columns = {name: kind_to_json(kind) for name, kind in spec.columns.items()}
    numbers = None if spec.numbers is None else kind_to_json(spec.numbers)
    fields = asdict(replace(spec, columns={}, numbers=None))
    del fields["task"]  # stored as "target"
    return fields | {"columns": columns, "numbers": numbers}
