"""Static metadata of a fit: network, data, hyperparameters and library versions."""

from __future__ import annotations

import platform
import sys
from collections.abc import Mapping
from typing import Any

import sparkdl
from sparkdl._base.credentials import redact
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.dashboard.network import describe_network
from sparkdl.data import DataInfo
from sparkdl.nn import Model
from sparkdl.nn.bags import count_bags

MAX_NAMES = 60  # column or class names listed on the page
LIBRARIES = ("numpy", "pyarrow", "pyspark")


def describe_fit(model: Model, info: DataInfo, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Describe a fit as a JSON object of bounded size. `settings` maps dotted configuration keys to values."""
    return {
        "network": describe_network(model, tokens=info.lengths and info.lengths.mean_tokens),
        "parameters": model.layout.num_trainable,
        "networks": count_bags(model.layout.shapes()),
        "data": _describe_data(info),
        "settings": {key: str(value)[:200] for key, value in redact(dict(settings)).items() if value is not None},
        "versions": {
            "sparkdl": sparkdl.__version__,
            "Python": platform.python_version(),
            **{name: sys.modules[name].__version__ for name in LIBRARIES if name in sys.modules},
        },
    }


def _describe_data(info: DataInfo) -> dict[str, Any]:
    names = info.spec.features
    classes = info.classes
    counts = info.class_counts or ()
    task = info.spec.task_name if info.spec.task_state else get_label_kind(info.spec).task
    return {
        "label": info.spec.label_name,
        **({"task": task} if task else {}),
        "features": [*names[:MAX_NAMES]],
        "features_in_all": len(names),
        "training_rows": info.train_rows,
        "validation_rows": info.valid_rows,
        "validation_checksum": info.checksum.partition("-")[2],
        "refused": info.refused,
        "classes": [str(name)[:80] for name in classes[:MAX_NAMES]],
        "classes_in_all": len(classes),
        "class_rows": [*counts[:MAX_NAMES]],
    }
