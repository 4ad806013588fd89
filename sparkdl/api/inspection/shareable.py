"""The report for a model's folder, which shows no row of the data."""

from __future__ import annotations

from typing import Any

from sparkdl.api.inspection.report import ModelReport, can_analyze_errors
from sparkdl.api.model import TrainedModel

# The entries of an evaluation that sum over rows. A custom task may add others, which could hold anything.
AGGREGATES = (
    *("rows", "unit", "accuracy", "classes", "confusion", "calibration", "overlaps", "off", "importance"),
    *("results", "comparison", "baseline"),
)


def build_shareable_report(model: TrainedModel, data: Any) -> ModelReport:
    """Build a report without examples, single predictions or logged warnings, which may quote values."""
    (fit,) = model.report(data if can_analyze_errors(model.data.spec, data) else None).fits
    record = {key: value for key, value in fit.items() if key != "examples"}
    record["messages"] = []
    if evaluation := record.get("evaluation"):
        record["evaluation"] = {key: value for key, value in evaluation.items() if key in AGGREGATES}
    return ModelReport((record,))
