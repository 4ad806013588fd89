"""The choice between the two retraining policies."""

from __future__ import annotations

from typing import Literal

from sparkdl.config import Config
from sparkdl.errors import ConfigError
from sparkdl.lake.registry.version import Version

Policy = Literal["adaptive", "holdout"]

HOLDOUT_KEYS = ("window.lookback", "window.replay", "evaluation.holdout")  # which only that policy reads


def choose_policy(config: Config, production: Version | None) -> Policy:
    """Resolve `window.policy`. Raise ConfigError if the adaptive policy is named but cannot be used."""
    obstacle = _find_obstacle_to_adapting(config)
    if config.window.policy == "adaptive" and obstacle is not None:
        raise ConfigError(f'window.policy = "adaptive" cannot be used with {obstacle}. Remove one of them.')
    if config.window.policy != "auto":
        return config.window.policy
    keeps_holdout = production is not None and production.about.get("policy", "holdout") == "holdout"
    if obstacle is not None or keeps_holdout or is_given(config, "evaluation.confidence"):
        return "holdout"
    return "adaptive"


def is_given(config: Config, key: str) -> bool:
    """Return whether the user has set a key of `[window]` or `[evaluation]`, in a file or in Python."""
    section_name, name = key.split(".")
    section = getattr(config, section_name)
    return key in config.given or bool(getattr(section, name) != getattr(type(section)(), name))


def _find_obstacle_to_adapting(config: Config) -> str | None:
    """Name the setting that requires the holdout policy, if there is one."""
    assert config.registry is not None
    task = config.resolve_task()
    if not task.needs_label_column:
        return f"the task {task.name!r}, which has no label column"
    if config.registry.optimizer_state:
        return "registry.optimizer_state"
    if not config.evaluation.holdout_fraction:
        return "evaluation.holdout_fraction = 0"
    return next((key for key in HOLDOUT_KEYS if is_given(config, key)), None)
