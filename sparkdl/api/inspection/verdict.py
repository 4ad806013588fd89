"""The outcome of a fit: the metrics of the saved model beside those of a trivial baseline."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from statistics import NormalDist
from typing import Any

from sparkdl._base.text import format_table
from sparkdl.api.inspection.uncertainty import MIN_ROWS
from sparkdl.storage.records import stringify_non_finite

__all__ = ["Verdict"]

FEW_ROWS = 1000  # from here on, an accuracy is known to within 0.03
VERY_FEW_ROWS = 100
TAIL = 0.025  # probability on each side of a 95 % interval


@dataclass(frozen=True)
class Verdict:
    """Compares a trained model with a baseline that ignores the features. Available as `model.verdict`, and printable.

    The baseline is the task's constant prediction, such as the class frequencies or the mean of the training rows.
    Interrupted fits have no verdict, and neither do the results of `quantized` and `ensemble`, which see no data.
    On fewer than 1,000 validation rows, the text gives a 95 % interval of the accuracy or the mean squared error.

    A verdict costs one job, which reads from each split up to 250,000 labels and the features of up to 5,000
    rows. If no epoch measured the returned model, that job also scores it on up to 20,000 rows. A second job
    reads that many rows if the metrics leave open whether the predicted labels are constant.

    Attributes:
        split: "valid" if the metrics are those of the validation rows, or "train" if the fit had none that are
            known to be new to the model, its parent and its teacher.
        rows: Number of rows in that split.
        sample_rows: Number of those rows that the baseline was scored on.
        metrics: The model's loss and scalar metrics, by name.
        baseline: The same values for the baseline. Empty if the loss does not compare predictions with targets.
        beats_baseline: Whether the model is better by more than chance explains. On n rows, the loss or the task's
            primary metric must be lower by a share of 6/n (at least 0.1%, at most 10%), or the accuracy or the AUC
            higher by 1.5/sqrt(n). Masks and tags also need a higher mean IoU or F1 score, and a classifier that
            `is_constant` needs that AUC or a loss that is 3% lower. None without a baseline, and on fewer than 10
            validation rows, or 6 for a language model.
        leaks: Feature columns that nearly determine the label on their own: predicting a row's label from another
            row with the same or an adjacent value removes 95% of the error of guessing, and 75% on the validation rows.
            The check covers numbers, categories and times in models with several columns.
        warnings: The warnings that the fit logged about these findings.
        bags: If above 1, the model averages this many networks, and `metrics` are those of the first one, because the
            others trained on its validation rows. The whole model usually scores better.
        is_selected: Whether the bagged networks were selected from candidates, so that the first network is not among
            them.
        baseline_name: What the printed verdict calls the baseline, such as "seasonal naive".
        unit: What the metrics average over: "rows", "users" or "series".
        units: Number of users or series, or None if `unit` is "rows".
        time_column: The column that orders the rows for `later_metrics`, or None if there are no such metrics.
        later_metrics: An estimate of `metrics` on rows that are later than all training rows. They equal `metrics` if
            the validation rows are such rows. Otherwise the "tabular" model trains one more network on the earliest
            85 % of a sample, and scores it on the rest.
        later_baseline: The baseline's values of `later_metrics`.
        later_rows: Number of the rows that `later_metrics` were measured on.
        later_curve: For each time slice of the later rows: the days since the training rows, the model's loss and the
            baseline's loss.
        is_by_time: Whether the validation rows are the latest ones.
        is_refitted: Whether the model was retrained on all rows afterwards. `metrics` then describe the model before
            that.
        is_constant: Whether a model with a better loss or AUC than the baseline predicts the same label for all sampled
            rows or pixels.
        trials: Number of trials among which a search chose the model, using the same validation rows. If above 1,
            `metrics` are optimistic, and the printed interval and `beats_baseline` are corrected for multiple
            comparisons.
        ignores_threshold: Whether the model has a threshold from `with_threshold`, which `metrics` do not apply.
    """

    split: str
    rows: int
    sample_rows: int
    metrics: Mapping[str, float]
    baseline: Mapping[str, float]
    beats_baseline: bool | None
    leaks: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    bags: int = field(default=1, kw_only=True)
    baseline_name: str = field(default="baseline", kw_only=True)
    unit: str = field(default="rows", kw_only=True)
    units: int | None = field(default=None, kw_only=True)
    is_selected: bool = field(default=False, kw_only=True)
    time_column: str | None = field(default=None, kw_only=True)
    later_metrics: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    later_baseline: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    later_rows: int = field(default=0, kw_only=True)
    later_curve: tuple[tuple[float, float, float], ...] = field(default=(), kw_only=True, repr=False)
    is_by_time: bool = field(default=False, kw_only=True)
    is_refitted: bool = field(default=False, kw_only=True)
    is_constant: bool = field(default=False, kw_only=True)
    trials: int = field(default=1, kw_only=True)
    ignores_threshold: bool = field(default=False, kw_only=True)
    # The baseline's flat prediction. It is not saved.
    _prediction: tuple[float, ...] = field(default=(), kw_only=True, compare=False, repr=False)

    def __str__(self) -> str:
        lines = [self._summary, self._format_metrics(self.split, self.metrics, self.baseline)]
        if self.later_metrics and not self.is_by_time:
            later = self._format_metrics("later", self.later_metrics, self.later_baseline)
            lines[:0] = [f"a network that trained on earlier rows scores on {self._later_summary}", later]
        return "\n".join(lines)

    @property
    def _later_summary(self) -> str:
        return f"the {self.later_rows:,} latest rows by {self.time_column!r}"

    @property
    def _summary(self) -> str:
        """One sentence with the finding and the rows that it rests on."""
        if self.baseline and self.beats_baseline is None and self.split == "valid" and self.rows < MIN_ROWS:
            return f"no verdict: too few validation rows ({self.rows}). Validate on at least {MIN_ROWS}"
        finding = {True: "beats the baseline", False: "does not beat the baseline", None: "has no baseline"}
        rows = f"{self.units or self.rows:,} {'validation' if self.split == 'valid' else 'training'} {self.unit}"
        if self.is_by_time:
            rows = self._later_summary
        if self.sample_rows < self.rows:
            rows += f" ({self.sample_rows:,} sampled)"
        caveat = "" if self.split == "valid" else "; there are no validation rows, so new rows may score worse"
        if self.is_refitted:
            caveat = ", and was then trained again on all rows"
        if self.trials > 1:
            caveat += f"; these rows chose it among {self.trials} trials, so new rows may score worse"
        if self.ignores_threshold:
            caveat += "; these metrics ignore its threshold, which evaluate applies"
        if self.is_constant:
            finding[True] = "has better probabilities than the baseline, but always predicts the same label"
            finding[False] = "always predicts the same label, and does not beat the baseline"
        subject = "the model" if self.bags == 1 else f"the first of the model's {self.bags} networks"
        if self.is_selected:
            subject = f"a trial network for the model's {self.bags} selected networks"
        return f"{subject} {finding[self.beats_baseline]} on {rows}{caveat}{self._uncertainty}"

    @property
    def _uncertainty(self) -> str:
        """The summary's suffix with a 95 % interval for few validation rows, or "" if there are enough rows."""
        n = self.units or self.rows
        if self.split != "valid" or not 0 < n < FEW_ROWS:
            return ""
        z = NormalDist().inv_cdf(1 - TAIL / self.trials)  # Bonferroni's correction, so it holds for any winner
        if 0 <= (p := self.metrics.get("accuracy", math.nan)) <= 1:
            # Wilson's interval. It is too wide, never too narrow, for a mean over the pixels or tags of each row.
            center = p + z**2 / (2 * n)
            reach = z * math.sqrt(p * (1 - p) / n + (z / (2 * n)) ** 2)
            low, high = (abs(center + sign * reach) / (1 + z**2 / n) for sign in (-1, 1))
            return f"; the 95 % interval of its accuracy is {low:.2f} to {high:.2f}"
        if 0 < (mse := self.metrics.get("mse", math.nan)) < math.inf:
            factor = math.exp(z * math.sqrt(2 / n))  # the logarithm of a mean of n squares has a variance near 2 / n
            return f"; for normal errors, the 95 % interval of its mse is {mse / factor:.3g} to {mse * factor:.3g}"
        return f"; so few {self.unit} give only rough metrics" if n < VERY_FEW_ROWS else ""

    def declare_later(self, time_column: str) -> Verdict:
        """Return the verdict of validation rows that are later than the training rows."""
        later: dict[str, Any] = {"later_metrics": self.metrics, "later_baseline": self.baseline}
        return replace(self, time_column=time_column, later_rows=self.rows, is_by_time=True, **later)

    def _format_metrics(self, prefix: str, metrics: Mapping[str, float], baseline: Mapping[str, float]) -> str:
        rivals = {name: f"{self.baseline_name} {_format_value(value)}" for name, value in baseline.items()}
        own = {name: f"{prefix} {name} {_format_value(value)}" for name, value in metrics.items()}
        return format_table([[text, rivals.get(name, "")] for name, text in own.items()], align="<")

    def _to_json(self) -> dict[str, Any]:
        fields = asdict(self)
        del fields["_prediction"], fields["ignores_threshold"]
        return dict(stringify_non_finite(fields))

    @classmethod
    def _from_json(cls, data: Mapping[str, Any]) -> Verdict:
        return cls(
            str(data["split"]),
            int(data["rows"]),
            int(data["sample_rows"]),
            {name: float(value) for name, value in data["metrics"].items()},
            {name: float(value) for name, value in data["baseline"].items()},
            None if data["beats_baseline"] is None else bool(data["beats_baseline"]),
            tuple(map(str, data["leaks"])),
            tuple(map(str, data["warnings"])),
            bags=int(data.get("bags", 1)),
            is_selected=bool(data.get("is_selected")),
            baseline_name=str(data.get("baseline_name", "baseline")),
            unit=str(data.get("unit", "rows")),
            units=None if data.get("units") is None else int(data["units"]),
            time_column=data.get("time_column"),
            later_metrics={name: float(value) for name, value in data.get("later_metrics", {}).items()},
            later_baseline={name: float(value) for name, value in data.get("later_baseline", {}).items()},
            later_rows=int(data.get("later_rows", 0)),
            later_curve=tuple((float(a), float(b), float(c)) for a, b, c in data.get("later_curve", ())),
            is_by_time=bool(data.get("is_by_time")),
            is_refitted=bool(data.get("is_refitted")),
            is_constant=bool(data.get("is_constant")),
            trials=int(data.get("trials", 1)),
        )


def _format_value(value: float) -> str:
    return f"{value:.3e}" if 0 < abs(value) < 1e-3 else f"{value:.4f}"
