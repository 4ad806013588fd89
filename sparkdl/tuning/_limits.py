"""Limits on the size and the prediction cost of the model that a search returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import DataInfo
from sparkdl.nn import Model

UNITS = {"max_parameters": "parameters", "max_operations": "operations per row"}  # by option of a search
OVER_LIMIT = "not trained: "  # starts the error of a trial that exceeds a limit


def measure_size(model: Model, info: DataInfo, copies: int = 1) -> dict[str, int]:
    """Count the parameters and operations of `copies` networks, and of the frozen encoders that they share."""
    kinds = [feature.kind for feature in list_pretrained_features(info)]
    frozen = [kind.get_encoder() for kind in kinds if not kind.is_fine_tuned]
    costs = [encoder.net.estimate_cost(encoder.in_shape) for encoder in frozen]
    return {
        "max_parameters": copies * model.layout.num_parameters + sum(cost.parameters for cost in costs),
        "max_operations": copies * model.net.estimate_cost(model.in_shape).work + sum(cost.work for cost in costs),
    }


@dataclass(frozen=True)
class SizeLimits:
    """A search's `max_parameters` and `max_operations`, by name. `format_name` formats these names for errors."""

    limits: Mapping[str, float]
    format_name: Callable[[str], str]

    def describe_excess(self, model: Model, info: DataInfo, bags: int = 1, members: int = 1) -> str | None:
        """Describe the size limits that an ensemble of bagged networks exceeds, or return None."""
        if not self.limits:
            return None
        size = measure_size(model, info, bags * members)
        excesses = [
            f"{size[name]:,} {UNITS[name]} exceed {self.format_name(name)} = {limit:,.15g}"
            for name, limit in self.limits.items()
            if size[name] > limit
        ]
        counts = {"model.bags": bags, self.format_name("ensemble"): members}
        causes = "".join(f", with {name} = {count}" for name, count in counts.items() if count > 1)
        return " and ".join(excesses) + causes if excesses else None
