"""The lazy registry of the applications that have their own forward passes, predictions or metrics on devices."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any

_MODULES = ("sparkdl.apps.anomalies.device", "sparkdl.apps.forecasting.device", "sparkdl.apps.recommendation.device")


def look_up_type[T](table: Mapping[Any, T], kind: type) -> T | None:
    """Return the entry of exactly this type, after the type's application has added its entries."""
    for module in _MODULES:
        if kind.__module__.startswith(module.removesuffix("device")):
            importlib.import_module(module)
    return table.get(kind)
