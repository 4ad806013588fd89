"""One loaded version of a model, and its predictions for a request."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from typing import Any, cast

import numpy as np
import pandas as pd
import pyarrow as pa

from sparkdl._base.inputs import concatenate_padded
from sparkdl.api.inference.image_requests import decode_base64_images
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.named_outputs import predict_named_outputs
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.attributions import Explainer
from sparkdl.api.model import TrainedModel
from sparkdl.data import Categories
from sparkdl.errors import DataError, InvalidRowError, MissingDependencyError, SparkdlError
from sparkdl.nn.losses.graph import has_choices
from sparkdl.read.io.python_times import unify_time_columns
from sparkdl.read.names import match_row
from sparkdl.serve.protocol import Query, Row
from sparkdl.serve.rows import (
    add_rows_with_other_fields,
    align_events,
    align_items,
    require_fields,
    score_readable_rows,
    to_text,
    unify_types,
)
from sparkdl.tasks.classification import expand_binary_probabilities
from sparkdl.tasks.decoders import to_list_column
from sparkdl.tasks.history import HistoryTask
from sparkdl.tasks.registry import get_task
from sparkdl.tracking.mlflow_pyfunc import MlflowModel

MAX_EXPLAINED_ROWS = 32
MAX_EXPLAINING_PREDICTIONS = 10_000  # per request, unless one row needs more
EXCERPT_ROWS = 16
EXCERPT_HISTORY_ROWS = 1000
VALUES = {"probability": True}


def load_version(version: str, model: TrainedModel, *, allows_omitted: bool = False) -> LoadedModel:
    """Prepare a model of any task for requests. The arguments are those of `LoadedModel`."""
    kind = _LoadedHistoryModel if get_task(model.data, model.model.loss).reads_histories else LoadedModel
    return kind(version, model, allows_omitted=allows_omitted)


class LoadedModel:
    """One version of a model of single rows, which predicts what its MLflow model would.

    A column that a row omits has a missing value. Unless `allows_omitted` is set, some row must have it.
    """

    def __init__(self, version: str, model: TrainedModel, *, allows_omitted: bool = False) -> None:
        self._allows_omitted = allows_omitted
        self.version = version
        self.model = model
        self.task = get_task(model.data, model.model.loss)
        self._adapter = MlflowModel(model)
        self._scorer = Scorer(model.model, model.params, model.data)
        self.columns = self._adapter.input_columns
        self._params = self._adapter.default_params
        self.image_columns = self._adapter.image_columns

    @cached_property
    def _skips_invalid(self) -> bool:
        return self.model.data.scoring_spec.handle_invalid == "skip"

    def predict(self, query: Query) -> Any:
        """Return an array or a DataFrame. Raise DataError or ConfigError if the query is invalid."""
        self._check_params(query.params)
        if not query.rows:
            return []
        return self._score(query.rows, query.params) if query.params.get("named") else self.predict_for_log(query)[0]

    def predict_for_log(self, query: Query) -> tuple[Any, Any]:
        """Return the result of `predict`, and that of `TrainedModel.predict` or a frame of forecasts or lists."""
        self._check_params(query.params)
        if self.model.data.spec.has_steps:  # the log gets the tags, which only the rows can separate from padding
            tags = self._score(query.rows, {})
            return self._score(query.rows, query.params) if any(query.params.values()) else tags, tags
        values = self._score(query.rows, VALUES)
        scores = logged = values
        if has_choices(self.model.model.loss):  # the log gets the one-hot labels after the probabilities
            scores = values.copy()
            if len(valid := np.flatnonzero(~np.isnan(values[:, 0]))):
                labels = self._score([query.rows[i] for i in valid], {})
                scores[valid] = labels[:, None] == np.array(self.model.classes, object)
            logged = np.hstack([values, scores])
        if query.params.get("named"):
            return self._score(query.rows, query.params), logged
        is_plain = not self.model.classes or query.params.get("probability")
        return values if is_plain else self._scorer.decode_labels(scores), logged

    def explain(self, query: Query) -> list[dict[str, Any] | None]:
        """Return `Attributions.describe` of each row. Raise DataError if there are too many rows."""
        explainer = Explainer.create(self._scorer, target=query.explain if isinstance(query.explain, str) else None)
        most = min(MAX_EXPLAINED_ROWS, max(1, MAX_EXPLAINING_PREDICTIONS // explainer.count_predictions(self._scorer)))
        if len(query.rows) > most:
            raise DataError(f"A request with params.explain may have {most} rows; got {len(query.rows):,}. Send fewer.")

        def describe(rows: list[Row]) -> list[dict[str, Any] | None]:
            frame = self._build_frame(unify_types(rows, self.columns))
            result = explainer.explain_rows(self._scorer, convert_prediction_input(frame, self.model.data))
            return [result.describe(i) for i in range(len(rows))]

        if not query.rows:
            return []
        rows = self._fill_omitted(query.rows)
        if not self._skips_invalid:
            return describe(rows)
        parts = score_readable_rows(describe, rows, self.columns)
        found = {i: each for indices, part in parts for i, each in zip(indices, part, strict=True)}
        return [found.get(i) for i in range(len(rows))]

    def select_logged(self, rows: list[Row], values: Any, extra: Sequence[str]) -> tuple[Sequence[str], list[Row], Any]:
        """Return the columns, the rows and the outputs to log, given the second result of `predict_for_log`."""
        return (*self.columns, *extra), self._match_names(rows), values

    def tabulate_logged(self, outputs: Sequence[Any]) -> dict[str, pa.Array]:
        """Convert the outputs from several calls of `select_logged` to the columns of a scored partition."""
        y = concatenate_padded(outputs, np.nan)
        if y.dtype == object:  # tags, or the restored rows of an autoencoder
            return {"prediction": pa.array([to_text(row) for row in y.tolist()], pa.string())}
        if self.model.data.spec.has_masks:  # the probabilities of every pixel would fill the log
            y = self._scorer.decode_labels(y)
        values = y.reshape(len(y), -1).astype(np.float64)
        if has_choices(self.model.model.loss):
            values, y = np.hsplit(values, 2)
        is_invalid = np.isnan(values).any(axis=1)
        if not self._scorer.predicts_probabilities and values.shape[1] == 1:
            return {"prediction": pa.array(values[:, 0], mask=is_invalid)}
        values = expand_binary_probabilities(values) if self._scorer.classes else values
        lists = to_list_column(values).take(pa.array(np.arange(len(values)), mask=is_invalid))
        if not self._scorer.predicts_probabilities:
            return {"prediction": lists}
        labels = [to_text(label) for label in self._scorer.decode_labels(y).tolist()]
        return {"prediction": pa.array(labels, pa.string()), "probability": lists}

    def excerpt(self, query: Query) -> Query:
        """Reduce a query to a few rows from all over it."""
        sample = query.rows[:: math.ceil(len(query.rows) / EXCERPT_ROWS) or 1]
        return query._replace(rows=add_rows_with_other_fields(sample, query.rows))

    def count_omitted_values(self, rows: list[Row]) -> int:
        """Count the model's columns that each row omits."""
        needed = set(self.columns)
        incomplete = [row for row in rows if not needed <= row.keys()]
        return sum(len(needed - row.keys()) for row in self._match_names(incomplete))

    def count_unscored_rows(self, rows: list[Row], predictions: Any) -> int:
        """Count the rows that have null in a result of `predict`."""
        if not self._skips_invalid or not len(predictions):
            return 0
        return int(np.asarray(pd.isna(predictions)).reshape(len(predictions), -1).all(axis=1).sum())

    def count_refused_rows(self, query: Query) -> tuple[int, str]:
        """Return the number of rows that would get an error or null instead of a prediction, and the reason."""
        if not query.rows:
            return 0, ""
        if query.is_positional and tuple(query.rows[0]) != self.columns:
            return len(query.rows), f"Values without names must now be in the order {', '.join(self.columns)}."
        try:
            _, values = self.predict_for_log(query)
        except Exception as e:  # a status of 500 fails the client too
            return len(query.rows), str(e)
        if not self._skips_invalid or not (refused := self.count_unscored_rows(query.rows, values)):
            return 0, ""
        rows = self._match_names(query.rows)
        omitted = [name for name in self.columns if any(name not in row for row in rows)]
        return refused, f"Rows without {', '.join(omitted)} get null." if omitted else "Invalid rows get null."

    def _score(self, rows: list[Row], params: Mapping[str, Any]) -> Any:
        score = self._score_or_skip if self._skips_invalid else self._score_batch
        return score(self._fill_omitted(rows), params)

    def _fill_omitted(self, rows: list[Row]) -> list[Row]:
        rows = self._match_names(rows)
        if not self._allows_omitted:
            require_fields(rows, self.columns)
        for name, kind in self.model.data.scoring_spec.columns.items():
            rows = align_events(rows, name, kind.fields, self._allows_omitted) if kind.fields else rows
            rows = align_items(rows, name) if isinstance(kind, Categories) else rows
        nulls = dict.fromkeys(self.columns)
        return [nulls | row for row in rows]

    def _match_names(self, rows: list[Row]) -> list[Row]:
        return [match_row(row, self.columns) for row in rows]

    def _score_or_skip(self, rows: list[Row], params: Mapping[str, Any]) -> Any:
        """Score the rows that can be read, and give the others missing values."""
        parts = score_readable_rows(partial(self._score_batch, params=params), rows, self.columns)
        if parts and len(parts[0][0]) == len(rows):
            return parts[0][1]
        if params.get("named"):
            frames = [frame.set_axis(indices).astype(object) for indices, frame in parts]
            found = pd.concat(frames) if frames else predict_named_outputs(self._scorer, []).to_pandas()
            return found.reindex(range(len(rows)))
        if not parts and self.model.data.spec.has_steps:
            return np.full(len(rows), None)
        scored = concatenate_padded([values for _, values in parts] or [self._scorer.predict([])], np.nan)
        values = np.full((len(rows), *scored.shape[1:]), np.nan, scored.dtype)
        values[[i for indices, _ in parts for i in indices]] = scored
        return values

    def _score_batch(self, rows: list[Row], params: Mapping[str, Any]) -> Any:
        rows = unify_types(rows, self.columns)
        if not (self.image_columns or params.get("named")):
            y = self._adapter.predict(rows, params)
            if self.model.data.spec.has_steps and params.get("probability"):  # without the padding of shorter rows
                return np.fromiter((row[~np.isnan(row[:, 0])].tolist() or None for row in y), object, len(y))
            return y
        return self._score_frame(rows, params)

    def _score_frame(self, rows: list[Row], params: Mapping[str, Any]) -> Any:
        return self._adapter.predict(self._build_frame(rows), params)

    def _build_frame(self, rows: list[Row]) -> pd.DataFrame:
        return self._decode_images(unify_time_columns(pd.DataFrame(rows, dtype=object), keeps_offsets=True))

    def _check_params(self, params: Mapping[str, Any]) -> None:
        for name, value in params.items():
            if name not in self._params:
                raise DataError(f"This model takes the params {', '.join(self._params)}; got {name!r}. Remove it.")
            default = self._params[name]
            if isinstance(default, int) and type(value) is not type(default):
                raise DataError(f"params.{name} must be of type {type(default).__name__}; got {value!r}.")
            is_numbers = isinstance(value, list) and all(isinstance(item, int | float) for item in value)
            if not isinstance(default, int) and not is_numbers:
                raise DataError(f"params.{name} must be a list of numbers; got {value!r}.")

    def _decode_images(self, rows: pd.DataFrame) -> pd.DataFrame:
        """Refuse everything but the content of files, also if the model was trained on paths."""
        rows = decode_base64_images(rows, self.model.data)
        for name in self.image_columns:
            if name in rows.columns and not all(isinstance(value, bytes) for value in rows[name].dropna()):
                raise DataError(f"Column {name!r} must hold files in base64. The server opens no path or URL.")
        return rows

    def warm_up(self) -> None:
        """Load the kernels and fill the caches that the first request would otherwise wait for."""
        model = self.model
        self._scorer.choose_device(sys.maxsize)  # starts CUDA, after which "auto" uses it for all but single rows
        one_row = replace(model.data, train_counts=(1,))
        x, _ = self.task.draw_examples(np.random.default_rng(0), model.model, one_row)
        x = x if x.dtype.hasobject else x.astype(model.params.dtype)
        with suppress(InvalidRowError):  # an ONNX file may take only real ids or categories
            model.model.predict_raw(model.params, x, prepare=True)
        try:
            for _ in range(2):  # the second request loads the vocabularies
                self.predict(Query([dict.fromkeys(self.columns)], {}))
        except MissingDependencyError:  # every request would fail
            raise
        except SparkdlError:  # this version may need values in all columns
            pass


class _LoadedHistoryModel(LoadedModel):
    """A forecaster or a recommender, whose result is a frame with other rows than the request."""

    _skips_invalid = False

    def explain(self, query: Query) -> list[dict[str, Any] | None]:
        raise DataError("A forecaster or a recommender has no explanations. Remove params.explain.")

    def predict_for_log(self, query: Query) -> tuple[Any, Any]:
        self._check_params(query.params)
        source = cast(HistoryTask[Any], self.task).source
        keys = [name for name in self.columns if name in (*source.keys, source.order)]
        require_fields(self._match_names(query.rows), keys, "Add it to each row.")
        frame = self._score_frame(unify_types(self._fill_omitted(query.rows), self.columns), query.params)
        return frame, frame

    def count_unscored_rows(self, rows: list[Row], predictions: Any) -> int:
        """Count the rows without a user or a series, unless the result has a history for them."""
        keys = cast(HistoryTask[Any], self.task).source.keys
        dropped = [name for name in keys if name in predictions and not predictions[name].isna().any()]
        return sum(any(row.get(name) is None for name in dropped) for row in self._match_names(rows))

    def select_logged(self, rows: list[Row], values: Any, extra: Sequence[str]) -> tuple[Sequence[str], list[Row], Any]:
        task = cast(HistoryTask[Any], self.task)
        results = values.to_dict("records")
        return task.result_keys, results, [row[task.result_column] for row in results]

    def tabulate_logged(self, outputs: Sequence[Any]) -> dict[str, pa.Array]:
        return {self.task.result_column: pa.array(list(chain.from_iterable(outputs)))}

    def excerpt(self, query: Query) -> Query:
        """Reduce a query to the start of its histories."""
        return query._replace(rows=add_rows_with_other_fields(query.rows[:EXCERPT_HISTORY_ROWS], query.rows))
