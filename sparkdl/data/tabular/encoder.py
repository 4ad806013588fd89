"""From records as stored to samples as a network takes them, by what the training rows have taught. Part of a model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import Packing
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.column_types import Category, Kind, Number, alike
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import TableColumn, check_sources, record_type
from sparkdl.data.tabular.features import (
    CategoryFeature,
    Feature,
    NumberFeature,
    StepsFeature,
    TimeFeature,
    feature_from_json,
    feature_to_json,
)
from sparkdl.data.tabular.stats import TableStats
from sparkdl.data.tabular.vocabulary import Vocabulary
from sparkdl.errors import ConfigError, DataError
from sparkdl.inputs import Inputs
from sparkdl.limits import MAX_VOCABULARY_BYTES

__all__ = ["Preparation", "TableEncoder", "match_model"]

VOCABULARY_BYTES = MAX_VOCABULARY_BYTES


@dataclass(frozen=True, eq=False)
class TableEncoder:
    """Records (N,) -> x (N, width) float64 of `shape`, an `Inputs`: one part for each column, in their order.

    Indices are exact in float64; networks convert the parts that are numbers. grows: whether vocabularies take in the
    new values of further training rows.
    """

    features: tuple[Feature, ...]
    grows: bool = False

    @classmethod
    def fit(cls, columns: Sequence[TableColumn], stats: TableStats, known: TableEncoder | None = None) -> TableEncoder:
        """Learn from what was found in the training rows.

        With `known`, of a model that is trained further, scaling stays as it was and vocabularies grow at their ends.
        Errors: DataError for a column whose values are of another type than then.
        """
        if known is not None:
            check_sources(known.columns, columns, "the model was trained on")
        mean, std = stats.moments.mean_std()
        number, features = 0, list[Feature]()
        for i, column in enumerate(columns):
            before = None if known is None else known.features[i]
            if isinstance(column.kind, Category):
                features.append(CategoryFeature(column, _vocabulary(column, stats, before)))
            elif before is not None:
                features.append(before)
            elif isinstance(column.kind, Number):
                features.append(NumberFeature.fit(column, mean[number], std[number], stats.sample.x[:, number]))
            elif isinstance(column.kind, Steps):
                (m,), (s,) = stats.steps[column.name].mean_std()
                features.append(StepsFeature(column, float(m), float(s) or 1.0))
            else:
                features.append(TimeFeature(column))
            number += isinstance(column.kind, Number)
        _check_size(features)
        return cls(tuple(features))

    @property
    def columns(self) -> tuple[TableColumn, ...]:
        """The columns of the table."""
        return tuple(feature.column for feature in self.features)

    @property
    def kinds(self) -> dict[str, Kind]:
        """What each column was taken as."""
        return {column.name: column.kind for column in self.columns}

    @property
    def shape(self) -> Inputs:
        """Of a sample."""
        return Inputs(feature.part for feature in self.features)

    def __call__(self, x: Array) -> Array:
        """Records (N,), as raw bytes too, -> (N, width)."""
        x = x.view(self._record)
        return np.concatenate([f.encode(x[f"f{i}"]) for i, f in enumerate(self.features)], axis=1)

    def continued(self, spec: DataSpec) -> dict[str, Kind]:
        """The kinds of the columns for a further training by `spec`, which may bound vocabularies otherwise.

        Errors: ConfigError where it names other columns, or takes one as something else.
        """
        if spec.features != tuple(self.kinds):
            raise ConfigError(
                f"data.features names {', '.join(spec.features)}; the weights to start from were trained on "
                f"{', '.join(self.kinds)}. Name the same columns in the same order."
            )
        for name, kind in spec.columns.items():
            old = self.kinds[name]
            if not alike(kind, old):
                raise ConfigError(
                    f"data.columns takes {name!r} as {kind}; the weights to start from took it as {old}. How a column "
                    "is prepared stays with the weights: leave it out of data.columns."
                )
        bounds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, Category)}
        return {**self.kinds, **bounds}

    @cached_property
    def _record(self) -> np.dtype[np.void]:
        return record_type(self.columns)

    def describe(self) -> Iterator[str]:
        """A line for each column: what it was taken as."""
        for feature in self.features:
            yield f"{feature.column.name}: {feature.describe()}"

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return {"table": [feature_to_json(feature) for feature in self.features]}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TableEncoder:
        """What `to_json` gave."""
        return cls(tuple(map(feature_from_json, data["table"])))


def _check_size(features: Sequence[Feature]) -> None:
    """Refuse vocabularies that the description of a model could not hold. Errors: DataError."""
    known = {f.column.name: f.vocabulary for f in features if isinstance(f, CategoryFeature)}
    sizes = {name: vocabulary.values.nbytes for name, vocabulary in known.items() if vocabulary is not None}
    if sum(sizes.values()) > VOCABULARY_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        raise DataError(
            f"the different values of all categories take {sum(sizes.values()) / 1e6:,.0f} MB, and a model holds "
            f"{VOCABULARY_BYTES / 1e6:,.0f} MB of them. Most are those of column {largest!r}: leave rare ones out by "
            "min_count or size in data.columns, or set hash there."
        )


Preparation = Preprocess | TableEncoder  # converts stored rows to network inputs


def match_model(packing: Packing, preprocess: Preparation | None) -> Packing:
    """Adjust a packing to read tabular columns as the types seen in training, or raise DataError."""
    if not isinstance(preprocess, TableEncoder) or not packing.features.table:
        return packing
    digit_strings = [
        new.name
        for old, new in zip(preprocess.features, packing.features.table, strict=True)
        if (old.column.source, new.source) == ("text", "whole")
        and isinstance(old, CategoryFeature)
        and old.vocabulary is not None
        and old.vocabulary.accepts_integers
    ]
    trained = "the model was trained on"
    table = check_sources(preprocess.columns, packing.features.table, trained, digit_strings=digit_strings)
    return replace(packing, features=replace(packing.features, table=table))


def _vocabulary(column: TableColumn, stats: TableStats, before: Feature | None) -> Vocabulary | None:
    kind = cast(Category, column.kind)
    if kind.hash:
        return None
    known = before.vocabulary if isinstance(before, CategoryFeature) else None
    return Vocabulary.fit(stats.values(column.name), kind.min_count, kind.size, known)
