"""What a search has found: a table, the best model, and its settings as a configuration has them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from sparkdl.api.model import TrainedModel
from sparkdl.nn.summary import Text
from sparkdl.tuning.journal import TrialRecord

if TYPE_CHECKING:
    import pandas as pd

__all__ = ["Search", "to_toml", "trial_line"]

SHOWN = 20  # trials in a table
WIDTH = 40  # of a value in it


@dataclass(frozen=True, eq=False)
class Search:
    """The trials of a search, the best first and failed ones last, and the best one's model. Prints as a table.

    model: with the weights of the epoch in which it was best; it has not seen the validation rows. monitor: what trials
    were compared by. settings: what the best trial had for the keys of the search, as tables of a configuration. given:
    the values that these keys have in a trial that leaves them as they were. stop_reason: why the search ended before
    its last trial, None if it did not.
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
    def _keys(self) -> list[str]:
        """The keys that trials have tried."""
        return list(dict.fromkeys([*self.given, *(key for record in self.records for key in record.trial.values)]))

    @property
    def _others(self) -> list[str]:
        """Figures of the validation rows beside the monitored one."""
        names = dict.fromkeys(name for record in self.records for name in record.figures)
        return [name for name in names if name.startswith("val_") and name != self.monitor]

    @property
    def results(self) -> pd.DataFrame:
        """A row for each trial: its number, the monitored figure, the others of that epoch, epochs, seconds, the values
        it had, its failure.
        """
        import pandas as pd

        rows = [
            {"trial": r.trial.number, self.monitor: r.score, "epochs": r.epochs, "seconds": r.seconds, "error": r.error}
            | {name: r.figures.get(name) for name in self._others}
            | {**self.given, **r.trial.values}
            for r in self.records
        ]
        names = ["trial", self.monitor, *self._others, "epochs", "seconds", *self._keys, "error"]
        return pd.DataFrame(rows, columns=names)

    def to_toml(self) -> Text:
        """The best trial's settings, to be pasted into a configuration."""
        return Text(to_toml(self.settings))

    def __repr__(self) -> str:
        head = ["trial", self.monitor, *self._others, "epochs", "seconds", *self._keys]
        rows = [self._cells(record) for record in self.records[:SHOWN]]
        widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
        lines = ["  ".join(c.rjust(w) for c, w in zip(row, widths, strict=True)) for row in [head, *rows]]
        failures = [r for r in self.records if r.error is not None]
        lines += [f"... and {len(self.records) - SHOWN} more"] if len(self.records) > SHOWN else []
        lines += [f"{len(failures)} failed; trial {failures[0].trial.number}: {failures[0].error}"] if failures else []
        return "\n".join(lines)

    def _cells(self, record: TrialRecord) -> list[str]:
        score = "failed" if record.score is None else f"{record.score:.4f}"
        others = (f"{record.figures[name]:.4f}" if name in record.figures else "" for name in self._others)
        had = {**self.given, **record.trial.values}
        values = (_text(had[key]) if key in had else "" for key in self._keys)
        epochs = f"{record.epochs}/{record.total}"
        return [str(record.trial.number), score, *others, epochs, f"{record.seconds:.1f}", *values]


def trial_line(record: TrialRecord) -> str:
    """One line about a trial that has ended, or has come to the end of a rung or step."""
    values = "  ".join(f"{key} {_text(value)}" for key, value in record.trial.values.items()) or "settings as they are"
    if record.error is not None:
        return f"trial {record.trial.number}  failed: {record.error}  {values}"
    epochs = f"epoch {record.epochs}/{record.total}"
    return (
        f"trial {record.trial.number}  {record.monitor} {record.score:.4g}  {epochs}  {record.seconds:.1f} s  {values}"
    )


def to_toml(tables: Mapping[str, Any]) -> str:
    """Tables of plain values as TOML, each under its heading."""
    parts = []
    for section, table in tables.items():
        lines = [f"{_key(key)} = {_value(value)}" for key, value in table.items()]
        parts.append("\n".join([f"[{section}]", *lines]))
    return "\n\n".join(parts)


def _text(value: Any) -> str:
    text = _value(value)
    return text if len(text) <= WIDTH else f"{text[: WIDTH - 3]}..."


def _key(key: str) -> str:
    return key if key.isidentifier() and key.isascii() else json.dumps(key, ensure_ascii=False)


def _value(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{_key(key)} = {_value(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_value, value)) + "]"
    return str(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)
