"""Fitted encoders that convert stored text, images and sparse vectors to network inputs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, cast

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.tabular.column_types import PretrainedKind, SparseVector, Text, kind_from_json
from sparkdl.data.tabular.columns import TableColumn
from sparkdl.data.tabular.features import Feature, feature_from_json
from sparkdl.data.tabular.stats import TableStats
from sparkdl.data.text.ngrams import hash_ngrams
from sparkdl.inputs import Input, SparseVectorBatch

__all__ = [
    "NgramFeatureEncoder",
    "PretrainedFeatureEncoder",
    "SparseVectorFeatureEncoder",
    "column_encoder_from_json",
    "fit_variable_length_feature",
]

CHUNK_BYTES = 1 << 16  # text that is hashed at once; the temporary arrays are about 100 times larger
VECTOR_SCALE = 0.25  # gives 50 word counts about the norm of a text's n-grams


@dataclass(frozen=True, eq=False)
class NgramFeatureEncoder(Feature):
    """Encodes text as a bag of hashed n-grams. `truncated` is the number of training rows that were too long."""

    truncated: int = 0

    @property
    def input_spec(self) -> Input:
        kind = cast(Text, self.column.kind)
        return Input(self.column.name, (1,), kind.hash, dim=kind.dim, sparse=True)

    def encode(self, stored: Array) -> Array:
        chunk_of_row = np.cumsum(list(map(len, stored))) // CHUNK_BYTES
        chunks = np.split(stored, np.flatnonzero(np.diff(chunk_of_row)) + 1)
        cells = [
            hash_ngrams([text.decode() for text in chunk], self.input_spec.size).serialize_vectors() for chunk in chunks
        ]
        return np.concatenate(cells)[:, None]

    def describe(self) -> str:
        return f"text, word and character n-grams hashed to {self.input_spec.size:,} indices"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"truncated": self.truncated}


@dataclass(frozen=True, eq=False)
class SparseVectorFeatureEncoder(Feature):
    """Encodes a sparse vector for EmbeddingBag, with each value v scaled in proportion to sign(v) log(1 + abs(v))."""

    @property
    def input_spec(self) -> Input:
        kind = cast(SparseVector, self.column.kind)
        return Input(self.column.name, (1,), kind.size, dim=kind.dim, sparse=True)

    def encode(self, stored: Array) -> Array:
        bags = SparseVectorBatch.deserialize_vectors(stored)
        weights = VECTOR_SCALE * np.copysign(np.log1p(np.abs(bags.weights)), bags.weights)
        return bags._replace(weights=weights).serialize_vectors()[:, None]

    def describe(self) -> str:
        return f"sparse vector of size {self.input_spec.size:,}"


@dataclass(frozen=True, eq=False)
class PretrainedFeatureEncoder(Feature):
    """Produces the network input for a column with a pretrained encoder.

    The input is the standardized embedding if the encoder is frozen, or token IDs or pixels if it is fine-tuned.

    Attributes:
        revision: Commit hash of the pretrained model, or a hash of its folder.
        shape: Shape of the network input. Missing values and padding are zeros.
        truncated: Number of training rows whose text was too long.
        mean: Training mean of each output of a frozen encoder.
        std: Root mean square of the outputs' standard deviations. One common scale preserves distances.
    """

    revision: str
    shape: list[int]
    truncated: int = 0
    mean: list[float] | None = None
    std: float = 1.0

    @property
    def kind(self) -> PretrainedKind:
        """The column's Text or Image configuration, which names the pretrained encoder."""
        return cast(PretrainedKind, self.column.kind)

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, tuple(self.shape))

    def encode(self, stored: Array) -> Array:
        dtype = "float32" if self.kind.is_frozen else "int32" if isinstance(self.kind, Text) else "uint8"
        x = np.zeros((len(stored), self.input_spec.width), np.float32)
        for row, payload in zip(x, stored, strict=True):
            values = np.frombuffer(payload, dtype)
            row[: len(values)] = values
        if self.mean is not None:
            present = stored.astype(bool)
            x[present] = (x[present] - np.array(self.mean, np.float32)) / self.std
        return x

    def describe(self) -> str:
        kind = self.kind
        return f"{type(kind).__name__.lower()}, encoder {kind.encoder} at {self.revision[:12]}, tune {kind.tune!r}"

    def export_fitted_state(self) -> dict[str, Any]:
        return {f.name: getattr(self, f.name) for f in fields(self) if f.name != "column"}


def fit_variable_length_feature(column: TableColumn, stats: TableStats) -> Feature:
    """Fit the encoding of a text, image or sparse vector column."""
    kind, truncated = column.kind, stats.truncated.get(column.name, 0)
    if not isinstance(kind, PretrainedKind):
        return SparseVectorFeatureEncoder(column)
    if not kind.encoder:
        return NgramFeatureEncoder(column, truncated)
    encoder = kind.get_encoder()
    if kind.is_fine_tuned:
        return PretrainedFeatureEncoder(column, encoder.revision, list(encoder.in_shape), truncated)
    mean, std = stats.steps[column.name].mean_std()
    spread, magnitude = (float(np.sqrt(np.mean(v**2))) for v in (std, mean))
    scale = spread if spread > 1e-4 * magnitude else 1.0  # a constant column varies only by rounding errors
    return PretrainedFeatureEncoder(column, encoder.revision, [encoder.dim], truncated, mean.tolist(), scale)


def column_encoder_from_json(data: Mapping[str, Any]) -> Feature:
    """Rebuild the fitted encoder of a column of any kind from the output of `feature_to_json`."""
    kind = kind_from_json(data["kind"])
    column = TableColumn(data["name"], kind, data["source"])
    if isinstance(kind, PretrainedKind):
        return (PretrainedFeatureEncoder if kind.encoder else NgramFeatureEncoder)(column, **data["learnt"])
    return SparseVectorFeatureEncoder(column) if isinstance(kind, SparseVector) else feature_from_json(data)
