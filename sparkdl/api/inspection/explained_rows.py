"""The inputs behind attributions: a row's raw values, and the effect of each of its events."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.entries import expand_vectors
from sparkdl.columns.events.kept import select_events, store_events
from sparkdl.columns.kinds.base import Feature
from sparkdl.data.info import DataInfo
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import features_to_array
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError
from sparkdl.read.io.quantities import SECONDS
from sparkdl.read.names import match_batch
from sparkdl.read.source.opening import open_source
from sparkdl.tasks.classification import expand_binary_probabilities

MAX_REMOVED_EVENTS = 256  # the latest of a history. Each costs one prediction.
MAX_COLLECTED_ROWS = 10_000
MAX_LISTED_EVENTS = 5
MIN_EVENT_SHARE = 0.01  # of the largest effect in the history


def collect_explained_rows(frame: Any, info: DataInfo) -> pa.Table:
    """Bring the features of a Spark DataFrame to the driver. Raise ConfigError if it has too many rows."""
    source = open_source(frame).select(info.scoring_spec, info)
    rows = source.read_columns(info.scoring_spec.required_columns).limit(MAX_COLLECTED_ROWS + 1).toArrow()
    if len(rows) > MAX_COLLECTED_ROWS:
        raise ConfigError(
            f"explain collects at most {MAX_COLLECTED_ROWS:,} rows of a Spark DataFrame; got more. Filter it, or call "
            'transform(df, attributions="why").'
        )
    return rows


def list_output_owners(scorer: Scorer) -> list[tuple[str, Label]]:
    """Return the (label, class) of each output of a multitask model. For a numeric label, both are the label's name."""
    spec = scorer.data.spec
    classes = {name: spec.label_classes.get(name) or (name,) for name in spec.label_columns if spec.label_tasks}
    return [(name, each) for name, own in classes.items() for each in (own[1:] if len(own) == 2 else own)]


def predict_explained(scorer: Scorer, x: Array) -> Array:
    """Predict from network inputs (N, width). Each of two classes gets a column, even if they share one output."""
    y = scorer.predict_preprocessed(x)
    return expand_binary_probabilities(y) if len(scorer.classes) == 2 else y


@dataclass(frozen=True, eq=False)
class ExplainedRows:
    """The rows passed to `TrainedModel.explain`. Each is described on demand, since that takes extra predictions."""

    scorer: Scorer
    rows: Array | list[pa.RecordBatch]
    # As in `Explainer`.
    features: Mapping[str, slice]
    reference: Mapping[str, Any]
    output: int | None

    def describe(self, index: int, attributions: Array, baseline: float) -> dict[str, Any]:
        """Describe a valid row. See `Attributions.describe`."""
        scorer = self.scorer
        row = self._select_row(index)
        x = scorer.apply_to_preprocessed_rows(np.asarray, row if isinstance(row, np.ndarray) else [row])
        y = predict_explained(scorer, x).ravel()
        output = int(y.argmax()) if self.output is None else self.output
        features = {
            name: {"name": name, "value": value, "typical": self._read_typical(name, value), "effect": float(effect)}
            for name, value, effect in zip(self.features, self._read_values(row), attributions, strict=True)
        }
        for encoder in getattr(scorer.data.preprocess, "features", ()):
            if encoder.column.kind.fields:
                features[encoder.column.name] |= self._describe_events(encoder, row, x, output)
        target = scorer.output_labels[-len(y) :][output]
        is_named = scorer.predicts_probabilities or isinstance(target, str) or len(y) > 1
        labels = scorer.data.spec.label_columns
        label = target if target in labels else ", ".join(labels) or "score"
        if owners := list_output_owners(scorer):
            label, target = owners[output]
        is_class = bool(owners) and scorer.data.spec.label_tasks[str(label)] != "regression"
        return {
            "label": label,
            "target": target if is_named else None,
            "is_probability": scorer.predicts_probabilities or is_class,
            "prediction": float(baseline + attributions.sum()),
            "baseline": float(baseline),
            "features": sorted(features.values(), key=lambda feature: -abs(feature["effect"])),
        }

    def _read_typical(self, name: str, value: Any) -> Any:
        """Return a feature's value in the baseline row, converted to a timedelta if the feature is a duration."""
        typical, fitted = self.reference[name], self.scorer.data.preprocess
        columns = fitted.columns if isinstance(fitted, TableEncoder) else ()
        unit = next((getattr(column.kind, "unit", "") for column in columns if column.name == name), "")
        if unit in SECONDS and isinstance(typical, float) and not isinstance(value, int | float):
            return timedelta(seconds=typical * SECONDS[unit])
        return typical

    def _select_row(self, index: int) -> Array | pa.RecordBatch:
        if isinstance(self.rows, np.ndarray):
            return self.rows[index : index + 1]
        starts = np.cumsum([0, *map(len, self.rows)])
        batch = np.searchsorted(starts, index, "right") - 1
        row = self.rows[batch].slice(index - starts[batch], 1)
        return match_batch(row, self.scorer.data.scoring_spec.required_columns)

    def _read_values(self, row: Array | pa.RecordBatch) -> list[Any]:
        """Return the raw value of each feature in a row, before preprocessing."""
        info = self.scorer.data
        if isinstance(row, np.ndarray):
            values = row.ravel().tolist()
            return values if len(values) == len(self.features) else [values]  # one vector column
        if isinstance(info.preprocess, TableEncoder):
            table = expand_vectors(row, info.scoring_spec, InvalidRowCollector(1))
            return [table.column(name)[0].as_py() for name in self.features]
        storage = info.match_training_column_types(resolve_column_storage(info.scoring_spec, row.schema))
        return list(features_to_array(row, storage)[0].ravel().tolist())

    def _describe_events(self, encoder: Feature, row: pa.RecordBatch, x: Array, output: int) -> dict[str, Any]:
        """Count the events that the model reads, and list those whose removal changes the prediction the most."""
        name = encoder.column.name
        kind = encoder.column.kind
        missing = self.scorer.data.spec.missing
        events = select_events(kind, name, row, missing)
        count = len(events.row)
        result: dict[str, Any] = {"value": count, "typical": encoder.mean_length, "events": []}
        result["compared_with"] = len(self.reference[name] or ())
        if not count:
            return result
        removed = np.r_[-1, np.arange(count)[-MAX_REMOVED_EVENTS:]]  # the first copy keeps all events
        copy, kept = np.nonzero(np.arange(count) != removed[:, None])
        fields = {key: values.take(kept) for key, values in events.fields.items()}
        starts = np.searchsorted(copy, np.arange(len(removed) + 1))
        copies = row.select(kind.row_columns).append_column(name, pa.nulls(1)).take(np.zeros(len(removed), int))
        x = x.repeat(len(removed), axis=0)
        x[:, self.features[name]] = encoder.encode(store_events(kind, name, fields, starts, copies, missing))
        y = predict_explained(self.scorer, x).reshape(len(x), -1)[:, output].astype(np.float64)
        sizes = np.abs(y[0] - y)
        for i in np.argsort(-sizes, kind="stable")[:MAX_LISTED_EVENTS]:
            if sizes[i] > MIN_EVENT_SHARE * sizes.max():
                own = {key: values[removed[i]].as_py() for key, values in events.fields.items()}
                result["events"].append({"fields": own, "effect": float(y[0] - y[i])})
        return result
