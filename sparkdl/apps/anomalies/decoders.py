"""The output columns of anomaly detectors and autoencoders."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.anomalies.network import DenoisingLoss
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.categories import CategoryFeatureEncoder
from sparkdl.columns.kinds.numeric import AsinhFeatureEncoder
from sparkdl.columns.kinds.times import TimeFeatureEncoder
from sparkdl.errors import ConfigError
from sparkdl.tasks.decoders import Decoder, OutputColumns


@dataclass(frozen=True)
class ScoreDecoder(Decoder):
    """Outputs each row's error as its anomaly score, and a flag if the loss has a threshold."""

    loss: DenoisingLoss = field(kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        return {"prediction": pa.float64()} | ({} if self.loss.threshold is None else {"flag": pa.bool_()})

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        return {"prediction": y} | ({} if self.loss.threshold is None else {"flag": y > self.loss.threshold})

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        if self.loss.threshold is None:
            raise ConfigError(
                "predict_labels needs a threshold, but this anomaly detector has none. Call predict for the scores, or "
                'train the network {"name": "anomaly", "contamination": 0.01}.'
            )
        flags = y > self.loss.threshold
        unscored: Any = None
        return np.where(np.isnan(y), unscored, flags) if np.isnan(y).any() else flags


@dataclass(frozen=True)
class RowDecoder(Decoder):
    """Outputs the restored rows in the columns' own units and category names."""

    loss: DenoisingLoss = field(kw_only=True)
    encoder: TableEncoder = field(kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        no_rows = np.empty((0, 2 * len(self.loss.owners) + sum(self.loss.counts) + len(self.loss.counts)))
        return {"prediction": self._restore(no_rows).type}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        return {"prediction": self._restore(z)}

    def convert_predictions(self, z: Array, y: Array) -> Array:
        columns = list(self._restore_columns(z))
        if all(column.type == pa.float64() for column in columns):
            return np.column_stack([column.to_numpy(zero_copy_only=False) for column in columns])
        return np.column_stack([np.array(column.to_pylist(), object) for column in columns])

    def _restore(self, z: Array) -> Any:
        return pa.StructArray.from_arrays(list(self._restore_columns(z)), list(self.encoder.column_kinds))

    def _restore_columns(self, z: Array) -> Iterator[pa.Array]:
        values, logits, _, _ = self.loss.split(z.astype(np.float64))
        owners = np.array(self.loss.owners)
        parts = np.split(logits, np.cumsum(self.loss.counts[:-1], dtype=np.intp), axis=1)
        for i, (feature, part) in enumerate(zip(self.encoder.features, parts, strict=True)):
            if isinstance(feature, CategoryFeatureEncoder):
                yield feature._decode(part)
            else:
                assert isinstance(feature, AsinhFeatureEncoder | TimeFeatureEncoder)
                yield feature._decode(values[:, owners == i])
