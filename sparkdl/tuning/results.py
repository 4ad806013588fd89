"""The result of a hyperparameter search and its formatting."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from sparkdl._base.codec.toml import format_toml_value, to_toml
from sparkdl._base.text import format_table
from sparkdl.api.model import TrainedModel
from sparkdl.nn.summary import UnquotedReprString
from sparkdl.tuning.journal import TrialRecord

if TYPE_CHECKING:
    import pandas as pd


MAX_SHOWN_TRIALS = 20
MAX_CELL_CHARS = 40


@dataclass(frozen=True, eq=False)
class SearchResult:
    """The result of a hyperparameter search. It prints as a table of trials.

    Args:
        model: The best trial's model with the weights of its best epoch. Unless the search was stopped, it is
            finished as by `fit`: bagged if the defaults say so, calibrated, and given a `verdict`.
        records: One record per trial, from best to worst, with failed trials last.
        monitor: The metric that ranked the trials.
        settings: The best hyperparameters, nested like a configuration.
        stop_reason: Why the search stopped early, or None if it completed.
        given: The baseline values of the searched keys.
    """

    model: TrainedModel
    records: Sequence[TrialRecord]
    monitor: str
    settings: Mapping[str, Any]
    stop_reason: str | None = None
    given: Mapping[str, Any] = field(default_factory=dict)

    @property
    def best(self) -> TrialRecord:
        """The best trial."""
        return self.records[0]

    @property
    def _searched_hyperparameter_names(self) -> list[str]:
        """The configuration keys that were searched."""
        return list(dict.fromkeys([*self.given, *(key for record in self.records for key in record.trial.values)]))

    @property
    def _secondary_metric_names(self) -> list[str]:
        """Names of the validation metrics other than the monitored one."""
        names = dict.fromkeys(name for record in self.records for name in record.figures)
        return [name for name in names if name.startswith("val_") and name != self.monitor]

    @property
    def _column_names(self) -> list[str]:
        metrics = (self.monitor, *self._secondary_metric_names)
        return ["trial", *metrics, "epochs", "seconds", *self._searched_hyperparameter_names]

    @property
    def results(self) -> pd.DataFrame:
        """A pandas DataFrame with each trial's metrics, epochs, duration, hyperparameters and error."""
        import pandas as pd

        rows = [
            {"trial": r.trial.number, self.monitor: r.score, "epochs": r.epochs, "seconds": r.seconds, "error": r.error}
            | {name: r.figures.get(name) for name in self._secondary_metric_names}
            | {**self.given, **r.trial.values}
            for r in self.records
        ]
        errors = pd.Series([r.error for r in self.records], dtype=object)  # pandas 3 would turn None into NaN
        return pd.DataFrame(rows, columns=[*self._column_names, "error"]).assign(error=errors)

    def to_toml(self) -> UnquotedReprString:
        """Format the best hyperparameters as TOML for a configuration file."""
        return UnquotedReprString(to_toml(self.settings))

    def __repr__(self) -> str:
        rows = [self._format_row(record) for record in self.records[:MAX_SHOWN_TRIALS]]
        lines = [format_table([list(self._column_names), *rows], align=">")]
        failures = [r for r in self.records if r.error is not None]
        if len(self.records) > MAX_SHOWN_TRIALS:
            lines.append(f"... and {len(self.records) - MAX_SHOWN_TRIALS} more")
        lines += [f"{len(failures)} failed; trial {failures[0].trial.number}: {failures[0].error}"] if failures else []
        return "\n".join(lines)

    def _format_row(self, record: TrialRecord) -> list[str]:
        score = "failed" if record.score is None else f"{record.score:.4f}"
        others = (
            f"{record.figures[name]:.4f}" if name in record.figures else "" for name in self._secondary_metric_names
        )
        hyperparameters = {**self.given, **record.trial.values}
        names = self._searched_hyperparameter_names
        values = (_format_table_cell(hyperparameters[key]) if key in hyperparameters else "" for key in names)
        epochs = f"{record.epochs}/{record.total}"
        return [str(record.trial.number), score, *others, epochs, f"{record.seconds:.1f}", *values]


def format_trial_line(record: TrialRecord) -> str:
    """Format a trial's score, epochs, duration and hyperparameters as one line of progress output."""
    values = "  ".join(f"{key} {_format_table_cell(value)}" for key, value in record.trial.values.items()) or "baseline"
    if record.error is not None:
        return f"trial {record.trial.number}  failed: {record.error}  {values}"
    epochs = f"epoch {record.epochs}/{record.total}"
    score = f"{record.monitor} {record.score:.4g}"
    return f"trial {record.trial.number}  {score}  {epochs}  {record.seconds:.1f} s  {values}"


def _format_table_cell(value: Any) -> str:
    text = format_toml_value(value)
    return text if len(text) <= MAX_CELL_CHARS else f"{text[: MAX_CELL_CHARS - 3]}..."
