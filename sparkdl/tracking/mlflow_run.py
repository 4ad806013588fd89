"""A fit as a run of MLflow: settings, figures as they come, how it ended, and its model."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sparkdl.api import TrainedModel
from sparkdl.errors import InvalidValueError
from sparkdl.tracking.background import Background
from sparkdl.tracking.mlflow_model import experiment_of, mlflow_client, unusable, upload_model
from sparkdl.tracking.trackers import Tracker
from sparkdl.train import INTERRUPTED
from sparkdl.train.callbacks.base import Logs
from sparkdl.train.state import Run

__all__ = ["MlflowRun"]

log = logging.getLogger(__name__)

SOURCE = "mlflow.source.name"
BATCH = 100  # parameters or figures in one message
START_S = CLOSE_S = 60.0  # that the beginning and the end of a fit wait for MLflow
MOST_TEXT = 500  # characters of a parameter that every version of MLflow takes


@dataclass
class MlflowRun(Tracker):
    """Writes a fit to MLflow, whose server or database is at `uri`; None takes the one of MLflow's own settings.

    Each fit is a run of `experiment`, which is created if it is new. Its parameters are the settings of the fit, its
    metrics the figures of each epoch, with the epoch as their step, and of updates the last one's every `interval_s`
    seconds. A fit that goes on from a checkpoint goes on with its run. `log_model` adds the model, and with `register`
    a version of that registered model.

    MLflow that cannot be reached before the first update is an error. Training does not wait for it after that: what it
    did not take is offered again with the next figures, and a warning says so.
    """

    uri: str | None = None
    experiment: str = "sparkdl"
    name: str | None = None
    register: str | None = None
    interval_s: float = 10.0
    run_id: str | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._client: Any = None
        self._background: Background | None = None
        self._owed: list[Any] = []  # figures that MLflow does not have yet; the background's alone during a fit
        self._noted = 0.0

    def begin(self, run: Run) -> None:
        """Errors: ConfigError where MLflow is missing or cannot be reached."""
        self._client, self.run_id, self._owed = mlflow_client(self.uri, "tracking.mlflow"), None, []
        self._noted = time.monotonic()
        if not run.step:
            self._start(run)

    def resumed(self, run: Run) -> None:
        """Go on with the run of the checkpoint, if MLflow still has it."""
        self._start(run)

    def step_end(self, run: Run, logs: Logs) -> None:
        """Figures of the update, now and then."""
        if time.monotonic() - self._noted >= self.interval_s:
            self._note({f"update_{name}": value for name, value in logs.items()}, run.step)

    def epoch_end(self, run: Run, logs: Logs) -> None:
        """All figures of the epoch that are numbers."""
        self._note({name: value for name, value in logs.items() if name != "epoch"}, run.epoch)

    def end(self, run: Run) -> None:
        """Say why training has ended."""
        self._close("KILLED" if run.stop_reason == INTERRUPTED else "FINISHED", "stop_reason", run.stop_reason)

    def failed(self, run: Run, error: BaseException) -> None:
        """Say what went wrong."""
        self._close("FAILED", "error", f"{type(error).__name__}: {error}")

    def state(self) -> dict[str, Any]:
        """The run that a resumed fit goes on with."""
        return {"run_id": self.run_id}

    def load(self, state: Mapping[str, Any]) -> None:
        """Take that run over."""
        self.run_id = state.get("run_id")

    def log_figures(self, figures: Mapping[str, Any]) -> None:
        """Add figures to the run of the last fit, such as those of a test. Errors: as `log_model`."""
        self._client.log_batch(self._known_run(), _metrics(figures, 0))

    def log_model(self, model: TrainedModel) -> str | None:
        """Add the model to the run of the last fit. Returns its number in the registry, if it is registered.

        `mlflow.pyfunc.load_model(f"runs:/{run_id}/model")` loads it. Errors: ValueError before a fit; MLflow's own.
        """
        return upload_model(self._client, self._known_run(), model, self.register)

    def conclude(self, figures: Mapping[str, Any], model: TrainedModel) -> None:
        """Both of it; what fails is a warning, since the model is trained and saved."""
        try:
            self.log_figures(figures)
            self.log_model(model)
        except Exception as e:
            log.warning("MLflow does not have the model: %s", e)

    def _known_run(self) -> str:
        if self.run_id is None:
            raise InvalidValueError(
                "There is no run of MLflow yet. Pass this object to fit as one of its callbacks first."
            )
        return self.run_id

    def _start(self, run: Run) -> None:
        """Have a run, and a thread that writes to it. MLflow itself would try for many minutes to reach a server."""
        self._background = Background("MLflow")
        try:
            self.run_id = self._background.ask(partial(self._run_for, run.settings, self.run_id), START_S)
        except Exception as e:
            raise unusable(self.uri, e) from e

    def _run_for(self, settings: Mapping[str, Any], known: str | None) -> str:
        """The id of the known run, if MLflow still has it, else of a new one with these settings."""
        from mlflow.entities import Param

        try:
            if known is not None:
                self._client.update_run(known, status="RUNNING")
                return known
        except Exception as e:
            log.warning("a new run takes the place of MLflow's run %s: %s", known, e)
        made = self._client.create_run(
            experiment_of(self._client, self.experiment), run_name=self.name, tags={SOURCE: "sparkdl"}
        )
        given = {_key(name): value for name, value in settings.items() if value not in (None, [], {})}
        params = [Param(name, str(value)[:MOST_TEXT]) for name, value in given.items()]
        for at in range(0, len(params), BATCH):
            self._client.log_batch(made.info.run_id, params=params[at : at + BATCH])
        return str(made.info.run_id)

    def _note(self, figures: Mapping[str, Any], step: int) -> None:
        self._noted = time.monotonic()
        if self._background is not None:
            self._background.call(partial(self._send, _metrics(figures, step)))

    def _send(self, metrics: list[Any]) -> None:
        self._owed += metrics
        while self._owed:
            self._client.log_batch(self.run_id, self._owed[:BATCH])
            del self._owed[:BATCH]

    def _close(self, status: str, tag: str, reason: str | None) -> None:
        """Let MLflow know how the fit has ended, as soon as it has all figures."""
        background, self._background = self._background, None
        if background is None:
            return
        background.call(partial(self._send, []))
        if reason:
            background.call(partial(self._client.set_tag, self.run_id, tag, reason[:MOST_TEXT]))
        background.call(partial(self._client.set_terminated, self.run_id, status))
        if not background.close(CLOSE_S):
            log.warning("MLflow has not answered for %g s; its run %s lacks the last figures", CLOSE_S, self.run_id)


def _metrics(figures: Mapping[str, Any], step: int) -> list[Any]:
    """The figures that are finite numbers, as MLflow takes them."""
    from mlflow.entities import Metric

    now = int(time.time() * 1000)
    numbers = {name: v for name, v in figures.items() if isinstance(v, int | float) and math.isfinite(v)}
    return [Metric(name, float(value), now, step) for name, value in numbers.items()]


def _key(name: str) -> str:
    """A setting's key without the brackets that MLflow refuses: `model.net.layers[0].units` with `.0`."""
    return name.replace("[", ".").replace("]", "")
