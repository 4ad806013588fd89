"""The base class of the label kinds with one class per pixel or step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from sparkdl.columns.labels.base import LabelKind
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError


class Positions(LabelKind):
    """Base class of labels with one class per pixel or step. The value `spec.unlabelled` marks positions to ignore."""

    def fit_classes(self, spec: DataSpec, counts: Mapping[Any, int], known: LabelMap | None) -> LabelMap:
        name = spec.label_name
        unit = f"{self.unit}s"
        if not counts:
            raise DataError(
                f"column {name!r} must have labeled {unit}, but all have the ignored value. Check that value."
            )
        if known is not None and not known.grows and (unknown := sorted(counts.keys() - set(known.classes))):
            raise DataError(
                f"column {name!r}: the value {unknown[0]} of {counts[unknown[0]]:,} {unit} is not one of the classes "
                f"{known.label_preview}. If the value marks unlabeled {unit}, set data.unlabelled = {unknown[0]}. "
                "Otherwise list the values in `classes`, one for each output of the network."
            )
        return super().fit_classes(spec, counts, known)

    def get_ignored_label(self, spec: DataSpec) -> int | None:
        return spec.unlabelled

    def list_row_labels(self, spec: DataSpec) -> tuple[str, ...]:
        return ()

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        return replace(spec, unlabelled=trained.unlabelled) if spec.unlabelled is None else spec
