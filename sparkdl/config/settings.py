"""Flatten hyperparameters to dotted keys, to compare a checkpoint's configuration with the current one."""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import reduce
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.codec.annotations import list_config_keys
from sparkdl._base.codec.location import format_value
from sparkdl._base.codec.schema import ClassRegistry
from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.omissions import resolve_field
from sparkdl.comm.compress import Uncompressed
from sparkdl.config._omitted import OMITTED, flatten_omissions
from sparkdl.config.choices import SCHEMA
from sparkdl.config.sections import TrainingConfig
from sparkdl.nn import Layer
from sparkdl.nn.codec import encode
from sparkdl.nn.layer import config_name_of
from sparkdl.optim.registry import SCHEDULES
from sparkdl.train.config import Training

Settings = dict[str, Any]

# Keys that may change on resumption: they affect only monitoring, work distribution or fault tolerance.
IGNORED_ON_RESUME = {
    "data.dtype",  # follows from training.dtype
    "data.task",
    "data.unlabelled",
    "training.dashboard",
    "training.device",
    "training.epochs",  # checked separately, because it may increase
    "training.on_nonfinite",
    "training.profile",
    "training.validate_every",
    "training.verify_import",
    *(
        f"strategy.{name}"
        for name in (
            "algorithm",
            "bucket_mb",
            "chunks",
            "cuts",
            "dedicated",
            "depth",
            "factors",
            "on_insufficient_slots",
            "group",
            "max_restarts",
            "memory_gb",
            "microbatches",
            "min_workers",
            "network",
            "pipeline",
            "recompute",
            "replicate",
            "schedule",
            "servers",
            "shard_optimizer",
            "shard_tables",
            "split",
            "tensor",
            "through",
            "timeout_s",
            "trace",
        )
    ),
}
EXACT_STRATEGIES = ("auto", "tree_aggregate", "allreduce", "model_parallel")  # equivalent to one worker
OVERRIDE_SECTIONS = ("optimizer", "schedule")  # without a name these hold only overrides, so an added key is a change
MAX_DIFFERENCES = 8
RUN = "run"  # the key of the `RunOptions` in the settings of a checkpoint or journal


class RunOptions(NamedTuple):
    """How a fit or search derives its features, examples and losses. A resumed run keeps its options.

    Attributes:
        learns_full_state: Whether a forecaster normalizes its series IDs and detects random walks, and a recommender
            caps its window.
        imports_training_step: Whether a `LightningModule` trains with its `training_step`, and a module keeps the task.
        scores_positive_class: Whether "f1", "precision" and "recall" of two classes score the positive class, instead
            of averaging both.
        rate_chooses_tuning: Whether a low learning rate tunes all weights of a pretrained model instead of adapters.
        checks_int8: Whether a pretrained model trains in int8 only after a check of its gradient.
    """

    learns_full_state: bool = True
    imports_training_step: bool = True
    scores_positive_class: bool = True
    rate_chooses_tuning: bool = True
    checks_int8: bool = True


def flatten_settings(**sections: Any) -> Settings:
    """Collect the hyperparameters that affect the training result in one flat dict.

    Args:
        sections: Objects by section name, such as `optimizer=Adam()`.

    Returns:
        JSON-serializable values by dotted configuration key, such as "optimizer.lr".
    """
    entries = (entry for name, value in sections.items() for entry in _flatten_to_dotted_keys(name, value))
    ignored = tuple(f"{key}." for key in IGNORED_ON_RESUME)
    return {key: value for key, value in entries if not f"{key}.".startswith(ignored)}


def get_run_options(saved: Mapping[str, Any] | None) -> RunOptions:
    """Return the options in the settings of a checkpoint or journal, or those of a new run if there are none."""
    return RunOptions(**(saved or {}).get(RUN, {}))


def describe_hyperparameter_changes(old: Mapping[str, Any] | None, new: Mapping[str, Any]) -> list[str]:
    """List the first few differences between a checkpoint's hyperparameters (`old`) and the current ones (`new`).

    Each message reads "KEY was OLD, is NEW". If a class changed, such as the optimizer, its arguments are not compared.
    Keys that the checkpoint lacks are normally ignored, because its run could not set them.
    """
    if not old:
        return []
    messages: dict[str, str] = {}
    overrides = [name for name in OVERRIDE_SECTIONS if f"{name}.name" not in old and f"{name}.name" not in new]
    for key in [*new, *(key for key in old if key not in new)]:
        before, after = old.get(key), new.get(key)
        if key.rpartition(".")[2] == OMITTED and before is not None and after is not None:
            after = _drop_newer_fields(key, after, before, old)
        replaced_objects = map(_get_parent_of_class_selector_key, messages)
        if before == after or any(key.startswith(f"{name}.") for name in replaced_objects):
            continue
        asynchronous = any(settings.get("strategy.asynchronous") for settings in (old, new))
        if key == "strategy.name" and {before, after} <= {*EXACT_STRATEGIES} and not asynchronous:
            continue
        if _get_parent_of_class_selector_key(key) or (key in old and key in new) or key.partition(".")[0] in overrides:
            messages[key] = f"{key} was {_format_value(before)}, is {_format_value(after)}"
    lines = list(messages.values())
    if len(lines) <= MAX_DIFFERENCES:
        return lines
    return [*lines[:MAX_DIFFERENCES], f"and {len(lines) - MAX_DIFFERENCES} more"]


def _drop_newer_fields(key: str, omitted: list[str], before: list[str], old: Mapping[str, Any]) -> list[str]:
    """Filter the `omitted` field names at `key` down to the fields that existed when the settings `old` were stored."""
    sections = re.escape(key.rpartition(".")[0]) or "data|training"
    known = {match[1] for each in old if (match := re.match(rf"(?:{sections})\.(\w+)", each))}
    return [name for name in omitted if name in known or name in before]


def _get_parent_of_class_selector_key(key: str) -> str:
    """Return the parent of a key that selects a class, such as "optimizer" for "optimizer.name", or else ""."""
    rest, _, last = key.rpartition(".")
    return rest if last in ("name", "kind") else ""


def _format_value(value: Any) -> str:
    return "absent" if value is None else format_value(value)


def _flatten_to_dotted_keys(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Training):  # nested objects such as Clip have their keys directly under [training]
        resolved = value.fill_omitted()
        for name, config_key in list_config_keys(TrainingConfig).items():
            if config_key.path[0] == "settings":
                yield from _flatten_to_dotted_keys(f"{key}.{name}", reduce(getattr, config_key.path[1:], resolved))
    elif isinstance(value, Layer) and value.is_imported:  # its steps would fill the checkpoints and the messages
        yield f"{key}.kind", "operator_graph"
        graph = encode(value)
        graph.pop("branches", None)  # their source lines may move
        yield f"{key}.checksum", f"{zlib.crc32(json.dumps(graph).encode()):08x}"
    elif is_dataclass(value) and not isinstance(value, type):
        if value == Uncompressed():
            return
        tag, name = find_tag_and_name(type(value)) or ("kind", config_name_of(type(value)))
        yield f"{key}.{tag}", name
        yield from flatten_omissions(key, value).items()
        for f in fields(value):
            if f.init and not f.metadata.get("is_derived"):
                yield from _flatten_to_dotted_keys(f"{key}.{f.name}", resolve_field(value, f.name))
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _flatten_to_dotted_keys(f"{key}.{name}", item)
    elif isinstance(value, list | tuple) and any(is_dataclass(item) for item in value):
        for i, item in enumerate(value):
            yield from _flatten_to_dotted_keys(f"{key}[{i}]", item)
    else:
        yield key, _to_json(value)


def _to_json(value: Any) -> Any:
    """Convert a value to JSON. Arrays become a checksum, and other objects become their qualified name."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)  # NaN would differ from itself
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    if isinstance(value, np.ndarray):
        return f"array {value.shape} {zlib.crc32(value.tobytes()):08x}"
    named = value if hasattr(value, "__qualname__") else type(value)
    return f"{named.__module__}:{named.__qualname__}"


def find_tag_and_name(cls: type) -> tuple[str, str] | None:
    """Return the key and the value that select a class in a configuration, or None for a custom class."""
    for choice in (ClassRegistry(SCHEDULES), *reversed([*SCHEMA.choices.values()])):
        if isinstance(choice, ClassRegistry) and (name := LazyRegistry(choice.classes).find_name(cls)):
            return choice.tag, name
    return None
