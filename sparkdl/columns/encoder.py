"""Fitted preprocessing that converts tabular rows to network inputs and is saved with the model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.columns.column_types import has_same_encoding
from sparkdl.columns.companions import MIN_COUNT, find_origin, fit_companion
from sparkdl.columns.features import feature_from_json, feature_to_json
from sparkdl.columns.frequencies import Frequencies, summarize_frequencies
from sparkdl.columns.kinds.base import Feature, Kind, TableColumn, UnusedCompanion
from sparkdl.columns.kinds.categories import Category, CategoryFeatureEncoder
from sparkdl.columns.kinds.numeric import AsinhFeatureEncoder, NumberFeatureEncoder
from sparkdl.columns.kinds.times import TimeFeatureEncoder
from sparkdl.columns.long_values import check_vocabulary_bytes
from sparkdl.columns.stats import TableStats
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.columns.text.values import split_row_bytes_by_column
from sparkdl.columns.value_types import align_column_types, build_record_dtype
from sparkdl.columns.vocabulary import MAX_CASELESS, Vocabulary
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import hash_rows
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.read.io.arrow import get_element_type, is_number


@dataclass(frozen=True, eq=False)
class TableEncoder:
    """Fitted preprocessing that converts N stored tabular rows to a network input matrix (N, width).

    Each feature column becomes one named input, which occupies one or more columns of the matrix. A column in
    `DataSpec.ambiguous` may be followed by a second input, its companion.

    Args:
        features: The fitted encoder of each column.
        grows: Add new categories to the vocabularies, and bins to the numbers, when fine-tuning.
        statistics: The target statistics, which are the last input.
        value_counts: The (value, count) tables from which `fit` has just built the vocabularies. They are not saved.
        frequencies: A summary of those counts by column. It is saved, so that a resumed fit has the same sparse tables.
        spellings: For scoring, the known categories by column, which new values match in any letter case.
    """

    features: tuple[Feature, ...]
    grows: bool = False
    statistics: TargetStatistics | None = field(default=None, kw_only=True)
    value_counts: Mapping[str, pa.Table] | None = field(default=None, kw_only=True, repr=False)
    frequencies: Mapping[str, Frequencies] | None = field(default=None, kw_only=True, repr=False)
    spellings: Mapping[str, Vocabulary] | None = field(default=None, kw_only=True, repr=False)

    @classmethod
    def fit(
        cls,
        columns: Sequence[TableColumn],
        stats: TableStats,
        initial_encoder: TableEncoder | None = None,
        *,
        spec: DataSpec | None = None,
        known_counts: Mapping[str, pa.Table] | None = None,
    ) -> TableEncoder:
        """Fit the scaling and vocabularies.

        Args:
            columns: The feature columns.
            stats: Statistics of the training rows.
            initial_encoder: Encoder of a model that is being fine-tuned. Its scaling is kept, and its vocabularies and
                numeric ranges are extended.
            spec: Supplies the defaults for rare categories and time trends.
            known_counts: Tables of (value, count) by column, which replace those in `stats`.

        Returns:
            The fitted encoder.

        Raises:
            DataError: If a column's type has changed, or the vocabularies exceed the size limit.
        """
        if initial_encoder is not None:
            observed = [feature.observed_column for feature in initial_encoder.features]
            align_column_types(observed, columns, "the model was trained on")
        features = list[Feature]()
        by_column = list(stats._split_by_column(columns))
        origins = {column.origin for column in columns}
        min_count = 1 if spec is None else spec.resolved_min_category_count
        value_counts = dict[str, pa.Table]()
        frequencies = dict[str, Frequencies]()
        for i, (column, own) in enumerate(zip(columns, by_column, strict=True)):
            counts = (known_counts or {}).get(column.name)
            if counts is not None and own.counts is not None and counts["value"].type == own.counts["value"].type:
                own = own._replace(counts=counts)
            is_ambiguous = bool(column.origin) or column.name in origins
            previous = None if initial_encoder is None else initial_encoder.features[i]
            own = own._replace(
                initial_vocabulary=None if previous is None else previous.index_vocabulary,
                min_category_count=max(min_count, MIN_COUNT) if is_ambiguous else min_count,
                min_stored_rows=1 if spec is None else spec.min_stored_rows,
                has_fixed_encodings=spec is not None and not spec.reading.adapts_encodings,
            )
            if previous is None and column.origin:
                keeps_rare = spec is not None and spec.reading.embeds_rare_codes
                at = find_origin(columns, i)
                features.append(fit_companion(column, own, features[at], by_column[at], keeps_rare=keeps_rare))
            elif previous is None:
                features.append(column.kind.fit(column, own))
            elif column.kind.is_refitted and not isinstance(previous, UnusedCompanion):
                column = previous.column if column.origin else replace(column, scale=previous.column.scale)
                features.append(column.kind.fit(column, own))
            elif isinstance(previous, NumberFeatureEncoder | AsinhFeatureEncoder):
                features.append(previous.extend(own))
            elif column.kind.fields:  # whose time zone the new rows may have shown
                features.append(replace(previous, column=replace(previous.column, kind=column.kind)))
            else:
                features.append(previous)
            if own.counts is not None and (vocabulary := features[-1].index_vocabulary) is not None:
                value_counts[column.name] = own.counts
                if spec is not None and spec.reading.counts_distinct_ids:
                    occurrences = own.counts["count"].to_numpy().astype(np.int64)  # an empty column has no type
                    frequencies[column.name] = summarize_frequencies(occurrences, len(vocabulary.values))
        check_vocabulary_bytes(measure_vocabularies(features))
        statistics = None if initial_encoder is None else initial_encoder.statistics
        return cls(tuple(features), statistics=statistics, value_counts=value_counts, frequencies=frequencies)

    @property
    def columns(self) -> tuple[TableColumn, ...]:
        """The feature columns, in input order."""
        return tuple(feature.column for feature in self.features)

    @property
    def column_kinds(self) -> dict[str, Kind]:
        """The encoding of each column, such as Number or Category, by column name."""
        return {column.name: column.kind for column in self.columns if not column.origin}

    @property
    def shape(self) -> Inputs:
        """The shape of one encoded sample, together with the name and size of each column's slice of it."""
        extra = [] if self.statistics is None else [self.statistics.input_spec]
        return Inputs([*(feature.input_spec for feature in self.used_features), *extra])

    @property
    def used_features(self) -> list[Feature]:
        """The encoders that produce a network input, in the order of `shape.parts`."""
        return [feature for feature in self.features if not isinstance(feature, UnusedCompanion)]

    def iter_slices(self) -> Iterator[tuple[Feature, slice]]:
        """Yield each used encoder with the columns of the network input that it fills."""
        for feature, (_, at) in zip(self.used_features, self.shape.iter_column_slices(), strict=False):
            yield feature, at

    @cached_property
    def scoring_encoder(self) -> TableEncoder:
        """A copy with `spellings`. A fit has none, because its rows' hashes must not depend on the encoder."""
        if self.spellings is not None:
            return self
        keys = {} if self.statistics is None else self.statistics.vocabularies
        spellings = {}
        for feature in self.features:
            own = feature.index_vocabulary
            if own is not None and own.values.type == pa.string() and 0 < len(own.values) <= MAX_CASELESS:
                more = keys.get(feature.column.name)
                both = own if more is None else Vocabulary(pa.chunked_array([own.values, more.values]).unique())
                spellings[feature.column.name] = both
        return replace(self, spellings=spellings)

    @cached_property
    def key_encoder(self) -> TableEncoder:
        """An encoder of the same columns, in which those with target statistics end in their key or their time."""
        features = tuple(map(self._build_key_feature, self.features))
        return TableEncoder(features, spellings=self.scoring_encoder.spellings)

    def _build_key_feature(self, feature: Feature) -> Feature:
        name = feature.column.name
        if self.statistics is None:
            return feature
        if name in self.statistics.vocabularies:
            return CategoryFeatureEncoder(feature.column, self.statistics.vocabularies[name])
        if isinstance(feature, TimeFeatureEncoder) and name in self.statistics.time_columns:
            return replace(feature, appends_time=True)
        return feature

    def append_statistics(self, x: Array, keyed: Array) -> Array:
        """Complete rows that were encoded column by column.

        Args:
            x: The encoded columns (N, D).
            keyed: The same rows from `key_encoder`.

        Returns:
            The network inputs (N, width).
        """
        if self.statistics is None:
            return x
        columns = {name: keyed[:, at].astype(np.int64) for name, at in self._key_ends.items()}
        return self.statistics.append(x, self.statistics.compute_keys(columns))

    @cached_property
    def _key_ends(self) -> dict[str, int]:
        """For each column with target statistics, its last position in a row from `key_encoder`."""
        assert self.statistics is not None
        names = dict(self.statistics.key_positions)
        return {f.column.name: at.stop - 1 for f, at in self.key_encoder.iter_slices() if f.column.name in names}

    def __call__(self, x: Array, *, out_of_fold: bool = False) -> Array:
        """Encode stored tabular rows as network inputs.

        Args:
            x: One fixed-size record per row, shape (N,), as a structured array or as raw bytes.
            out_of_fold: Compute each row's target statistics without its fold, as for the rows of a fit.

        Returns:
            A matrix (N, width) with the encoded columns side by side.
        """
        records = self._view_records(x)
        values = {}
        if self._has_variable_length_columns:  # without the field "payload", their values are missing
            payloads = x["payload"] if x.dtype.hasobject else np.full(len(x), b"", object)
            values = split_row_bytes_by_column(self.columns, records, payloads)
        parts = [f.encode(values.get(i, records[f"f{i}"])) for i, f in enumerate(self.features)]
        encoded = np.concatenate(parts, axis=1)
        if self.statistics is None:
            return encoded
        return self.statistics.append(encoded, self.encode_keys(records, out_of_fold))

    def encode_keys(self, x: Array, out_of_fold: bool) -> Array:
        """Return the folds and the keys (1 + J, N) that the target statistics give stored rows (N,)."""
        assert self.statistics is not None
        x = self._view_records(x)
        stored = {column.name: x[f"f{i}"] for i, column in enumerate(self.columns)}
        keys = {name: vocabulary.encode(stored[name]) for name, vocabulary in self.statistics.vocabularies.items()}
        hashes = hash_rows(np.ascontiguousarray(x).reshape(-1, 1).view(np.uint8)) if out_of_fold else None
        return self.statistics.compute_keys(stored | keys, hashes)

    def resolve_fine_tuning_encodings(self, spec: DataSpec) -> dict[str, Kind]:
        """Determine how each column is encoded when this encoder's model is fine-tuned.

        Args:
            spec: Spec of the new training run. It may change only `min_count` and `size` of categorical columns.

        Returns:
            The encoding of each column, such as `Number` or `Category`, by column name.

        Raises:
            ConfigError: If `spec` has other features or encodes a column differently.
        """
        if spec.features != tuple(self.column_kinds):
            raise ConfigError(
                f"data.features names {', '.join(spec.features)}, but the initial model was trained on "
                f"{', '.join(self.column_kinds)}. Name the same columns in the same order."
            )
        origins = [column.origin for column in self.columns]
        if added := [name for name in spec.ambiguous if name not in origins]:
            raise ConfigError(
                f"data.ambiguous names {added[0]!r}, which the initial model reads in one way. Fine-tuning cannot "
                "change a column's encoding, so remove it from data.ambiguous."
            )
        if spec.target_statistics is False and self.statistics is not None:
            raise ConfigError(
                "data.target_statistics is false, but the initial model reads them. Fine-tuning cannot change the "
                "inputs, so remove data.target_statistics or train from scratch."
            )
        for name, kind in spec.columns.items():
            old = self.column_kinds[name]
            if not has_same_encoding(kind, old):
                raise ConfigError(
                    f"data.columns declares {name!r} as {kind}, but the initial model uses {old}. Fine-tuning cannot "
                    "change a column's encoding, so remove it from data.columns."
                )
        bounds = {name: kind for name, kind in spec.columns.items() if kind.is_refitted}
        for name, kind in bounds.items():
            if isinstance(kind, Category):
                bounds[name] = replace(kind, amounts=cast(Category, self.column_kinds[name]).amounts)
        return {**self.column_kinds, **bounds}

    def _view_records(self, x: Array) -> Array:
        """Return the fixed-size part (N,) of stored rows as a structured array."""
        return (x["record"].copy() if x.dtype.hasobject else x).view(self._structured_row_dtype)

    @property
    def has_unstructured_columns(self) -> bool:
        """Whether a column holds text, images, sparse vectors or tensors of varying size."""
        return any(column.kind.is_unstructured for column in self.columns)

    @cached_property
    def _has_variable_length_columns(self) -> bool:
        return any(column.is_variable_length for column in self.columns)

    @cached_property
    def _structured_row_dtype(self) -> np.dtype[np.void]:
        return build_record_dtype(self.columns)

    def describe(self) -> Iterator[str]:
        """Yield one line per column that summarizes its encoding."""
        for feature in self.used_features:
            yield f"{feature.column.name}: {feature.describe()}"

    def to_json(self) -> dict[str, Any]:
        """Return the fitted encoders of all columns as a JSON-serializable dict."""
        extra: dict[str, Any] = {} if self.statistics is None else {"statistics": self.statistics.to_json()}
        if self.frequencies:
            extra["frequencies"] = dict(self.frequencies)
        return {"table": [feature_to_json(feature) for feature in self.features], **extra}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TableEncoder:
        """Rebuild the encoder from its saved form.

        Args:
            data: A dict that `to_json` returned.

        Returns:
            The restored encoder.
        """
        statistics = TargetStatistics.from_json(data["statistics"]) if "statistics" in data else None
        features = tuple(map(feature_from_json, data["table"]))
        return cls(features, statistics=statistics, frequencies=data.get("frequencies"))


Preparation = Preprocess | TableEncoder  # converts stored rows to network inputs


def measure_vocabularies(features: Sequence[Feature]) -> dict[str, int]:
    """Return the bytes of each feature's vocabulary, by column name."""
    return {f.column.name: f.index_vocabulary.values.nbytes for f in features if f.index_vocabulary}


def match_training_types(packing: RowStorageSpec, preprocess: Preparation | None) -> RowStorageSpec:
    """Return column read settings that convert new tabular data to the column types used in training.

    `packing` holds the settings inferred from the new data, and `preprocess` is the model's fitted preprocessing. Raise
    DataError if a column cannot be converted.
    """
    if not isinstance(preprocess, TableEncoder) or not packing.features.table:
        return packing
    columns = [feature.observed_column for feature in preprocess.features]
    digit_strings = []
    for i, (old, new) in enumerate(zip(preprocess.features, packing.features.table, strict=True)):
        is_numeric = is_number(get_element_type(new.arrow_type))
        is_plain_text = old.column.source == "text" and old.column.scale is None
        if not is_numeric or not is_plain_text or old.index_vocabulary is None:
            continue
        if new.source == "whole" and old.index_vocabulary.accepts_integers:
            digit_strings.append(new.name)
        elif old.index_vocabulary._scale is None and new.name in packing.spec.ambiguous:
            columns[i] = replace(old.column, scale=0)  # numbers match their shortest spelling
        else:
            columns[i] = replace(old.column, scale=old.index_vocabulary._scale)
    trained = "the model was trained on"
    table = align_column_types(columns, packing.features.table, trained, digit_strings=digit_strings)
    features = replace(packing.features, table=table, spellings=preprocess.spellings)
    return replace(packing, features=features, learns_vocabularies=preprocess.grows)
