"""Deciding when a model is fitted from scratch, because its encoder or its size no longer suits the data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sparkdl.api.model import TrainedModel
from sparkdl.config import Config
from sparkdl.config.stored import complete_stored_config, to_stored_form
from sparkdl.defaults.resolved import Setting
from sparkdl.fitting.defaults import networks
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.warm_start import has_architecture_changed, has_effort_changed
from sparkdl.lake.validation.distribution import NumericHistogram
from sparkdl.lake.validation.statistics import DataProfile, ReferenceStatistics
from sparkdl.train import FitSpec

GROWTH = 2.0  # of the history; the cost of all refits is then twice that of the last
RANGE_MARGIN = 0.2  # share of a column's range by which a value must exceed it
MIN_SHARE = 0.1  # of the new rows, that must be out of range or fill an empty column
MIN_ROWS = 10
MAX_WAIT = 64  # runs
# Keys of [data] that an update would ignore, because it keeps the encoding of the features and the labels.
ENCODING_KEYS = (
    *("task", "classes", "tags", "text", "image", "shape", "pad", "resize", "crop_fraction", "channels", "unlabelled"),
    *("scale", "mean", "std", "standardize", "standardize_target", "target_statistics", "period_statistics"),
    *("pixel_range", "palette"),
)


def has_model_changed(config: Config, version: Version) -> bool:
    """Return whether the network, effort, loss, features or their encoding differ from those of `version`."""
    before = complete_stored_config(version.about["config"])
    now = to_stored_form(config)
    return (
        has_architecture_changed(config, version)
        or has_effort_changed(config, version)
        or before.get("loss") != now.get("loss")
        or any(before["data"].get(key) != now["data"].get(key) for key in ENCODING_KEYS)
    )


@dataclass(frozen=True)
class LastRefit:
    """Facts about the last fit from scratch.

    Attributes:
        rows: Number of rows in the history at that time.
        lr: The learning rate of that fit.
        batch_size: The batch size of that fit.
        ranges: Minimum and maximum of each numeric column.
        empty: Columns without any value.
        failures: Number of later fits from scratch that were worse than an update.
        wait: Number of runs until the next attempt.
        untyped: The columns in `empty` that did not have a string type. The model cannot read any string in them.
        epochs: Number of epochs trained, or 0 if the version did not record it.
        recipe: The fit's "weight_decay" and "augment", if the deep network recipe chose its optimizer.
    """

    rows: int
    lr: float
    batch_size: int
    ranges: Mapping[str, Sequence[float]]
    empty: Sequence[str]
    failures: int = 0
    wait: int = 0
    untyped: Sequence[str] = ()
    epochs: int = 0
    recipe: Mapping[str, Any] | None = None

    @classmethod
    def from_fit(cls, fit_spec: FitSpec, model: TrainedModel, statistics: Mapping[str, Any], rows: int) -> LastRefit:
        """Record a fit from scratch: its hyperparameters, and the column ranges in the reference `statistics`."""
        columns = ReferenceStatistics.from_json(statistics).columns
        histograms = {name: d for name, d in columns.items() if isinstance(d, NumericHistogram)}
        ranges = {name: (d.low, d.high) for name, d in histograms.items() if d.low is not None and d.high is not None}
        empty = [name for name, d in columns.items() if d.missing == d.total_row_count]
        untyped = [name for name in empty if isinstance(columns[name], NumericHistogram)]
        lr, batch_size = fit_spec.update_settings or (fit_spec.optimizer.lr, fit_spec.training.batch_size)
        epochs = min(max(len(model.history), 1), int(fit_spec.training.epochs))
        facts = cls(rows, lr, int(batch_size), ranges, empty, untyped=untyped, epochs=epochs)
        settings: Mapping[str, Setting] = model.settings or {}
        if "optimizer.name" not in settings or settings["optimizer.name"].source != networks.SOURCE.name:
            return facts
        augment = settings["training.augment"]
        augmentations = augment.value if augment.source == networks.SOURCE.name else []
        recipe = {"weight_decay": settings["optimizer.weight_decay"].value, "augment": augmentations}
        return replace(facts, recipe=recipe)

    def postpone(self) -> LastRefit:
        """Note a failed attempt. Each doubles the wait, so that a hopeless reason costs little."""
        return replace(self, failures=self.failures + 1, wait=min(2 ** (self.failures + 1), MAX_WAIT))

    def list_filled_columns(self, profile: DataProfile) -> list[str]:
        """List the columns that were empty and now have values."""
        rows = profile.rows.total()
        profiled = {name for names in profile.kinds for name in names}
        least = dict.fromkeys(self.empty, max(MIN_ROWS, MIN_SHARE * rows))
        least |= {name: 1 for name in self.untyped if name not in profile.kinds.numbers}
        return [name for name in self.empty if name in profiled and rows - profile.missing[name] >= least[name]]

    def find_reason(self, profile: DataProfile, rows: int, stale_columns: Sequence[str]) -> str | None:
        """Return why a fit from scratch is worth trying, given the new rows' profile and the history's `rows`."""
        if self.wait:
            return None
        for name in profile.kinds.numbers:
            if name not in self.ranges:
                continue
            low, high = self.ranges[name]
            margin = RANGE_MARGIN * (high - low)
            share = profile.estimate_out_of_range_fraction(name, low - margin, high + margin)
            if share >= MIN_SHARE and share * profile.rows.total() >= MIN_ROWS:
                return f"{name} has left its range of {low:g} to {high:g}"
        if stale_columns:
            return f"most categories of {stale_columns[0]} no longer occur"
        return "the history has doubled" if rows >= GROWTH * self.rows else None
