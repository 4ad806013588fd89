"""The model that answers requests, and its replacement after a promotion."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd

from sparkdl.api import TrainedModel
from sparkdl.api.inference.image_requests import decode_base64_images
from sparkdl.api.inference.scoring import Scorer
from sparkdl.credentials import redact_text
from sparkdl.data.io.python_times import unify_time_columns
from sparkdl.errors import DataError, MissingDependencyError, SparkdlError
from sparkdl.serve.protocol import Query
from sparkdl.tasks.registry import get_task
from sparkdl.tracking.mlflow_pyfunc import MlflowModel

log = logging.getLogger(__name__)

MAX_REPLAYED_ROWS = 1000

Loader = Callable[[], tuple[str, TrainedModel]]  # returns the same object until the version changes


class LoadedModel:
    """One version of a model, which predicts what its MLflow model would."""

    def __init__(self, version: str, model: TrainedModel) -> None:
        self.version = version
        self.model = model
        self._adapter = MlflowModel(model)
        self._scorer = Scorer(model.model, model.params, model.data)
        self.columns = self._adapter.input_columns
        self._params = self._adapter.default_params
        self.image_columns = self._adapter.image_columns

    def predict(self, query: Query) -> Any:
        """Return an array or a DataFrame. Raise DataError or ConfigError if the query is invalid."""
        self._check_params(query.params)
        if not query.rows:
            return []
        is_plain = not self.image_columns and "probability" in self._params and not query.params.get("named")
        if is_plain:  # a single dict has the lowest latency
            return self._adapter.predict(query.rows, query.params)
        rows = unify_time_columns(pd.DataFrame(query.rows, dtype=object), keeps_offsets=True)
        return self._adapter.predict(self._decode_images(rows), query.params)

    def predict_for_log(self, query: Query) -> tuple[Any, Any]:
        """Return the result of `predict`, and that of `TrainedModel.predict` or a frame of forecasts or lists."""
        if "probability" not in self._params:
            frame = self.predict(query)
            return frame, frame
        self._check_params(query.params)
        values = self.predict(Query(query.rows, {"probability": True}))
        if query.params.get("named"):
            return self.predict(query), values
        is_plain = not self.model.classes or query.params.get("probability")
        return values if is_plain else self._scorer.decode_labels(values), values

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
                raise DataError(f"Column {name!r} must hold image files in base64. The server opens no path or URL.")
        return rows

    def warm_up(self, example: Query | None) -> None:
        """Load the kernels and fill the caches that the first request would otherwise wait for."""
        model = self.model
        one_row = replace(model.data, train_counts=(1,))
        x, _ = get_task(model.data, model.model.loss).draw_examples(np.random.default_rng(0), model.model, one_row)
        model.model.predict_raw(model.params, x.astype(model.params.dtype))
        try:
            self.predict(example or Query([dict.fromkeys(self.columns)], {}))
        except MissingDependencyError:  # every request would fail
            raise
        except SparkdlError:  # this version may need other columns, or values in all of them
            pass


class ModelFollower:
    """Keeps `current` at the version that `load` returns. A version takes over only once it is loaded and warm.

    Attributes:
        current: The version that answers requests.
        failures: The number of checks that failed.
    """

    def __init__(self, load: Loader) -> None:
        self._load = load
        self._example: Query | None = None
        self._last_error = ""
        self.failures = 0
        self.current = self._prepare(*load())

    def remember(self, query: Query) -> None:
        """Keep a valid query, with which to warm up the next version."""
        if 0 < len(query.rows) <= MAX_REPLAYED_ROWS:
            self._example = query

    def follow(self, interval_s: float, stop: threading.Event) -> None:
        """Check for another version until `stop` is set."""
        while not stop.wait(interval_s):
            self._refresh()

    def _refresh(self) -> None:
        try:
            version, model = self._load()
            if model is not self.current.model:
                self.current = self._prepare(version, model)
                log.warning("now serving version %s", version)
            self._last_error = ""
        except Exception as e:  # whatever is wrong with the new version, the old one still works
            self.failures += 1
            if str(e) != self._last_error:
                log.error("still serving version %s: %s", self.current.version, redact_text(str(e)))
            self._last_error = str(e)

    def _prepare(self, version: str, model: TrainedModel) -> LoadedModel:
        loaded = LoadedModel(version, model)
        loaded.warm_up(self._example)
        return loaded
