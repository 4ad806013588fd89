"""Building a `DataSpec` from arguments, for a fit or for an imported model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.text import match_name
from sparkdl.config.load import convert_argument_to_config
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.errors import ConfigError
from sparkdl.read.source.frames import is_instance
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import (
    TASKS,
    describe_histories,
)


def resolve_spec(spec: DataSpec | HistorySpec | Mapping[str, Any]) -> DataSpec:
    """Convert the `spec` argument of `fit`."""
    if isinstance(spec, HistorySpec):
        return describe_histories(spec)
    resolved: DataSpec | None = convert_argument_to_config(DataSpec, spec, "spec")
    if resolved is None:
        raise ConfigError('spec must name the columns; got None. Pass, for example, DataSpec(["a", "b"], "label").')
    return resolved


def require_agreement(name: str, value: object, argument: str, other: object) -> None:
    """Raise ConfigError unless the keyword `name` has the value that `argument` gives to the same setting."""
    if value is not other and value != other:
        raise ConfigError(
            f"{name} must have one value; got {name}={value!r}, and {other!r} in {argument}. Remove one of them."
        )


def list_names(names: Any) -> list[str]:
    """Return column names as a list of strings. pandas also allows numbers as names."""
    is_single = isinstance(names, str) or not isinstance(names, Iterable)
    return [str(name) for name in ([names] if is_single else names)]


def merge_keywords(spec: Any, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `DataSpec` that `spec` and the keywords set. Raise ConfigError if they disagree."""
    resolved = None if isinstance(spec, Mapping | None) else resolve_spec(spec)
    if resolved is not None and resolved.task_state is not None:  # which `to_dict` would drop
        raise ConfigError(
            f"A spec for {resolved.task_name} names its own columns. Remove label, features, exclude and task."
        )
    options = dict(spec or {}) if resolved is None else resolved.to_dict()
    if isinstance(tasks := keywords.get("task", options.get("task")), Mapping):
        require_agreement("task", tasks, "spec", options.get("label_tasks", tasks))
        options["label_tasks"] = tasks
        if isinstance(options.get("task"), Mapping):
            require_agreement("task", tasks, "spec", options.pop("task"))
        keywords = {"label": options.get("label") or list(tasks), **keywords, "task": MULTITASK}
    for name, value in keywords.items():
        is_column = is_instance(value, "pandas", "Series") or is_instance(value, "pyspark.sql", "Column")
        if is_column or (name == "label" and isinstance(value, np.ndarray)):
            raise ConfigError(f"{name} must be a name; got a {type(value).__name__}. For arrays, write fit((x, y)).")
        names = [match_name(str(value), TASKS)] if name == "task" else list_names(value)
        if options.get(name) is not None:
            require_agreement(name, names, "spec", list_names(options[name]))
        options[name] = names[0] if len(names) == 1 and name != "features" else names
    return options


def expect_image_files(spec: DataSpec) -> DataSpec:
    """Return the spec with which to open the data of a network that may take images.

    The readers accept a folder of images, and complete the relative paths in a table, only for a declared image column.
    `describe_arrays` then finds out what the column holds.
    """
    is_open = len(spec.features) == 1 and not spec.columns and not spec.numbers and spec.image == "none"
    return replace(spec, image="encoded", shape=None) if is_open else spec
