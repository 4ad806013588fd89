"""Run the hyperparameter search of a configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from pyspark.sql import SparkSession

from sparkdl._base.stopping import use_stop_request
from sparkdl.cli.job import TrainingJobResult, open_splits, save_and_test_model
from sparkdl.cli.saving import check_output_paths
from sparkdl.config import Config
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.tuning import SearchResult
from sparkdl.tuning.journal import TrialRecord
from sparkdl.tuning.search import run_search
from sparkdl.tuning.settings import TrialSettings


class TuneOutcome(NamedTuple):
    """Result of `sparkdl tune`. `job` is None if the search was interrupted and no model was saved."""

    search: SearchResult
    job: TrainingJobResult | None

    def report(self) -> str:
        """Format the trials, the best hyperparameters, and the metrics and paths of the best model."""
        note = "" if self.search.best.trial.values else ": no trial beat the base configuration"
        parts = [str(self.search), f"# best hyperparameters{note}\n{self.search.to_toml()}"]
        return "\n\n".join([*parts, *([] if self.job is None else [self.job.report()])])


@use_stop_request()
def run_tuning(config: Config, spark: SparkSession | None, on_trial: Callable[[TrialRecord], None]) -> TuneOutcome:
    """Run the search, then save and test the best model. If `spark` is None, trials run on this machine.

    Raises:
        ConfigError: If the output exists and output.overwrite is false. This is checked before the first trial.
    """
    data = config.data
    model = config.model
    check_output_paths(config.output)
    rows, valid, test = open_splits(data, spark, weights=config.model.weights)
    search = run_search(
        TrialSettings.from_config(config),
        config.tune,
        rows,
        valid=valid,
        classes=data.classes,
        weights=model.weights,
        freeze=model.freeze,
        master="processes" if config.training.backend == "processes" else "threads",
        on_trial=on_trial,
    )
    stopped = search.stop_reason == INTERRUPTED
    return TuneOutcome(search, None if stopped else save_and_test_model(config, search.model, test, trained_on=rows))
