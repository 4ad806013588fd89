"""What a section such as [timeseries] implies for the other sections."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.config.choices import SCHEMA, find_keys_defining_network
from sparkdl.config.sections import Config
from sparkdl.errors import ConfigError
from sparkdl.tasks.registry import APPLICATIONS, HISTORY_TASKS

ALL_PARTITIONS = 1_000_000


def add_implied_keys(table: Mapping[str, Any], where: ConfigLocation) -> Mapping[str, Any]:
    """Fill in the task, its columns and its network, and make retraining read whole histories."""
    tasks = [HISTORY_TASKS[section] for section in HISTORY_TASKS if table.get(section) is not None]
    if not tasks:
        return table
    task, *others = tasks
    if others:
        raise ConfigError(f"[{task.section}] and [{others[0].section}] cannot be combined. Remove one of them.")
    if isinstance(table[task.section], Mapping):
        table = {**table, task.section: {**task.implied_fields, **table[task.section]}}
    source = SCHEMA.convert(task.spec_type, table[task.section], where.locate_child(task.section))
    implied: dict[str, dict[str, Any]] = {
        "data": {"features": list(source.columns), "text": list(source.text_columns), "task": task.name},
        "window": {"lookback": ALL_PARTITIONS, "replay": 0.0},
        "evaluation": {"holdout_fraction": 0.0},
    }
    if isinstance(model := table.get("model", {}), Mapping) and not find_keys_defining_network(model):
        implied["model"] = {"name": task.network}
    given = {section: table.get(section, {}) for section in implied}
    if isinstance(given["data"], Mapping) and "features" in given["data"]:
        del implied["data"]["text"]  # so that other features are reported as such
    return {**table, **{name: {**implied[name], **keys} for name, keys in given.items() if isinstance(keys, Mapping)}}


def check_history_config(config: Config) -> None:
    """Raise ConfigError for keys that select, weigh or sample single rows, which would break up the histories."""
    for app in APPLICATIONS:
        if app.section is None:
            continue
        if (source := getattr(config, app.section)) is None:
            if config.data.spec.task_name == app.name or config.model.name == app.network:
                raise HISTORY_TASKS[app.section].build_missing_spec_error()
            continue
        task = HISTORY_TASKS[app.section]
        implied = vars(replace(type(task)(source).describe_table(), task=task.name))
        evaluation = config.evaluation
        public = {name: value for name, value in vars(config.data.spec).items() if not name.startswith("_")}
        is_set = {
            **{f"data.{name}": value != implied[name] for name, value in public.items()},
            **{f"data.{name}": getattr(config.data, name) for name in ("valid", "classes", "synthetic")},
            **{f"evaluation.{name}": getattr(evaluation, name) for name in ("holdout_fraction", "metric", "slices")},
            "evaluation.forgetting": evaluation.forgetting is not None,
            "window.replay": config.window.replay,
        }
        if key := next((key for key, value in is_set.items() if value), None):
            raise ConfigError(
                f"{key} cannot be combined with [{task.section}], which names the columns and validates on the latest "
                f"rows. Remove {key}."
            )
