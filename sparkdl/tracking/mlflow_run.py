"""A callback that logs training to an MLflow run."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel
from sparkdl.errors import IncompleteError, InvalidValueError
from sparkdl.tracking.background import BackgroundQueue
from sparkdl.tracking.mlflow_model import build_connection_error, create_client, ensure_experiment, upload_model
from sparkdl.tracking.trackers import Tracker
from sparkdl.train.callbacks.base import Logs
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.train.state import TrainState

log = logging.getLogger(__name__)

SOURCE_TAG = "mlflow.source.name"
BATCH_SIZE = 100  # parameters or metrics per request
START_TIMEOUT_S = CLOSE_TIMEOUT_S = 60.0  # longest wait for MLflow at the start and the end of a fit
MAX_VALUE_LENGTH = 500  # longest parameter value that every MLflow version accepts


@dataclass
class MlflowRun(Tracker):
    """Callback that logs hyperparameters, metrics and the final status of each fit to an MLflow run.

    A fit that resumes from a checkpoint continues its run. If MLflow is unreachable at the start, `fit` raises
    ConfigError. Metrics that cannot be sent during the fit are sent again with the next ones.

    Args:
        uri: Tracking server or database, or "databricks-uc" for Unity Catalog. None uses MLflow's configuration.
        experiment: Name of the experiment, which is created if necessary.
        name: Name of the run.
        register: Registered model to which `log_model` adds a version.
        interval_s: Minimum seconds between logs of per-step metrics. Epoch metrics are always logged.

    Attributes:
        run_id: ID of the most recent run, or None before the first fit.
    """

    uri: str | None = field(default=None, repr=False)  # may contain a password
    experiment: str = "sparkdl"
    name: str | None = None
    register: str | None = None
    interval_s: float = 10.0
    run_id: str | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._client: Any = None
        self._background: BackgroundQueue | None = None
        self._pending: list[Any] = []  # unsent metrics; only the background thread uses this during a fit
        self._last_logged = 0.0

    def begin(self, run: TrainState) -> None:
        self._client = create_client(self.uri, "tracking.mlflow", self.register)
        self.run_id = None
        self._pending = []
        self._last_logged = time.monotonic()
        if not run.step:
            self._connect_and_start_run(run)

    def on_resume(self, run: TrainState) -> None:
        # Continue the checkpoint's MLflow run, or start a new one if it was deleted.
        self._connect_and_start_run(run)

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if time.monotonic() - self._last_logged >= self.interval_s:
            self._queue_metrics({f"update_{name}": value for name, value in logs.items()}, run.step)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        self._queue_metrics({name: value for name, value in logs.items() if name != "epoch"}, run.epoch)

    def end(self, run: TrainState) -> None:
        status = "KILLED" if run.stop_reason == INTERRUPTED else "FINISHED"
        self._flush_and_end_run(status, "stop_reason", run.stop_reason)

    def on_failure(self, run: TrainState, error: BaseException) -> None:
        self._flush_and_end_run("FAILED", "error", f"{type(error).__name__}: {error}")

    def state(self) -> dict[str, Any]:
        return {"run_id": self.run_id}

    def load(self, state: Mapping[str, Any]) -> None:
        self.run_id = state.get("run_id")

    def log_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Log additional metrics, such as test results, to the most recent run.

        Args:
            metrics: Metric values by name. Values that are not finite numbers are ignored.

        Raises:
            ValueError: If this tracker has not been used in a fit.
        """
        run_id = self._require_run_id()
        self._client.log_batch(run_id, _to_mlflow_metrics(metrics, 0))

    def log_model(self, model: TrainedModel) -> str | None:
        """Log a model to the most recent run, as `runs:/<run_id>/model`. Before any fit, the model gets a new run.

        Args:
            model: The trained model.

        Returns:
            The new registry version number, or None if `register` is not set.

        Raises:
            ConfigError: If MLflow is not installed, or the URI is invalid.
        """
        run_id = self._ensure_run()
        return upload_model(self._client, run_id, model, self.register)

    def log_final_results(self, figures: Mapping[str, Any], model: TrainedModel) -> None:
        try:
            self._ensure_run()
            self.log_metrics(figures)
            self.log_model(model)
        except Exception as e:
            raise IncompleteError(f"The model could not be logged to MLflow ({redact_text(str(e))}).", model) from e

    def _ensure_run(self) -> str:
        """Return the MLflow run's ID. If no fit has started, reopen the run from a loaded state, or create one."""
        if self._client is None or self.run_id is None:
            self._client = create_client(self.uri, "tracking.mlflow", self.register)
            self.run_id = self._resume_or_create_run({}, self.run_id)
            self._client.set_terminated(self.run_id, "FINISHED")
        return self.run_id

    def _require_run_id(self) -> str:
        if self.run_id is None:
            raise InvalidValueError("This tracker has no MLflow run yet. Pass it to fit(callbacks=[...]) first.")
        return self.run_id

    def _connect_and_start_run(self, run: TrainState) -> None:
        """Start the background thread and open a run, with a timeout because MLflow retries for many minutes."""
        self._background = BackgroundQueue("MLflow")
        try:
            start = partial(self._resume_or_create_run, run.settings, self.run_id)
            self.run_id = self._background.submit_and_wait(start, START_TIMEOUT_S)
        except Exception as e:
            raise build_connection_error(self.uri, e) from e

    def _resume_or_create_run(self, settings: Mapping[str, Any], previous_id: str | None) -> str:
        """Reopen the run `previous_id` if possible, otherwise create a run with these settings. Return its ID."""
        from mlflow.entities import Param

        try:
            if previous_id is not None:
                self._client.update_run(previous_id, status="RUNNING")
                return previous_id
        except Exception as e:
            inform(log, "Cannot resume MLflow run %s, so starting a new one: %s", previous_id, redact_text(str(e)))
        experiment_id = ensure_experiment(self._client, self.experiment)
        new_run = self._client.create_run(experiment_id, run_name=self.name, tags={SOURCE_TAG: "sparkdl"})
        nonempty = {
            _sanitize_key(name): value for name, value in redact(settings).items() if value not in (None, [], {})
        }
        params = [Param(name, str(value)[:MAX_VALUE_LENGTH]) for name, value in nonempty.items()]
        for at in range(0, len(params), BATCH_SIZE):
            self._client.log_batch(new_run.info.run_id, params=params[at : at + BATCH_SIZE])
        return str(new_run.info.run_id)

    def _queue_metrics(self, metrics: Mapping[str, Any], step: int) -> None:
        self._last_logged = time.monotonic()
        if self._background is not None:
            self._background.submit(partial(self._send_pending_metrics, _to_mlflow_metrics(metrics, step)))

    def _send_pending_metrics(self, metrics: list[Any]) -> None:
        self._pending += metrics
        while self._pending:
            self._client.log_batch(self.run_id, self._pending[:BATCH_SIZE])
            del self._pending[:BATCH_SIZE]

    def _flush_and_end_run(self, status: str, tag: str, reason: str | None) -> None:
        """Send the remaining metrics and set the run's final status."""
        background = self._background
        self._background = None
        if background is None:
            return
        background.submit(partial(self._send_pending_metrics, []))
        if reason:
            background.submit(partial(self._client.set_tag, self.run_id, tag, redact_text(reason)[:MAX_VALUE_LENGTH]))
        background.submit(partial(self._client.set_terminated, self.run_id, status))
        if not background.close(CLOSE_TIMEOUT_S):
            inform(
                log,
                "MLflow did not respond within %g s; run %s may lack its last metrics",
                CLOSE_TIMEOUT_S,
                self.run_id,
            )


def _to_mlflow_metrics(values: Mapping[str, Any], step: int) -> list[Any]:
    """Convert the finite numeric values to MLflow `Metric` objects."""
    from mlflow.entities import Metric

    now = int(time.time() * 1000)
    numbers = {name: v for name, v in values.items() if isinstance(v, int | float) and math.isfinite(v)}
    return [Metric(name, float(value), now, step) for name, value in numbers.items()]


def _sanitize_key(name: str) -> str:
    """Replace characters that MLflow rejects in keys: `layers[0].units` becomes `layers.0.units`."""
    return re.sub(r"[^\w ./-]", "_", name.replace("[", ".").replace("]", ""))
