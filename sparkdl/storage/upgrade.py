"""The migration of stored files, and the only code that knows what earlier releases wrote.

docs/upgrading.md lists the formats.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sparkdl._compat import warn_deprecated
from sparkdl.errors import ConfigError, ModelFormatError, SparkdlError

# The dotted configuration key in a stored file, and today's name within the same section.
RENAMED_KEYS = {
    "evaluation.certainty": "confidence",
    "evaluation.least": "min_slice_rows",
    "evaluation.share": "holdout_fraction",
    "strategy.few_slots": "on_insufficient_slots",
    "training.master": "backend",
}
# The built-in classes that files up to 0.9.0 name by module path, and their kinds.
KINDS_BY_PATH = {
    "sparkdl.apps.anomalies.network:Denoiser": "denoiser",
    "sparkdl.apps.anomalies.network:DenoisingLoss": "denoising_loss",
    "sparkdl.apps.forecasting.loss:ForecastLoss": "forecast_loss",
    "sparkdl.tasks._denoising.network:Denoiser": "denoiser",
    "sparkdl.tasks._denoising.network:DenoisingLoss": "denoising_loss",
    "sparkdl.tasks._forecasting.loss:ForecastLoss": "forecast_loss",
}


def check_format_version(
    record: Mapping[str, Any],
    newest: int,
    source: str,
    *,
    key: str = "format_version",
    error: type[SparkdlError] = ModelFormatError,
) -> int:
    """Check that this release of sparkdl supports the format version of a saved file, such as a checkpoint.

    Args:
        record: Parsed JSON object or safetensors metadata. A record without `key` has version 1.
        newest: Highest version that the caller can read.
        source: Path or description of the record, for the error message.
        key: Key under which the version is stored.
        error: Exception type to raise.

    Returns:
        The record's format version.

    Raises:
        ModelFormatError: If the version is not a positive integer or is higher than `newest`.
    """
    version = record.get(key, 1)
    if isinstance(version, str) and version.isdecimal():  # safetensors metadata holds only strings
        version = int(version)
    if type(version) is not int or version < 1:
        raise error(f"{source} is corrupt: {key} must be a positive integer; got {version!r}.")
    if version > newest:
        raise error(
            f"{source} has format version {version}, but this release of sparkdl reads only versions up to {newest}. "
            "Upgrade sparkdl."
        )
    return version


def translate_deprecated_key(key: str, *, warn: bool = True) -> str:
    """Translate a configuration key that may be deprecated to its current name.

    Args:
        key: A dotted key, such as "training.backend".
        warn: Whether to emit a DeprecationWarning for a renamed key. Pass False for keys from stored data.

    Returns:
        The current dotted key.
    """
    path: list[str] = []
    for name in key.split("."):
        path.append(RENAMED_KEYS.get(".".join([*path, name]), name))
    current = ".".join(path)
    if warn and current != key:
        warn_deprecated(f"The configuration key {key}", current)
    return current


def upgrade_keys(config: Mapping[str, Any], section: str = "", *, warn: bool = True) -> dict[str, Any]:
    """Copy a nested configuration, replacing deprecated keys with their current names.

    Args:
        config: A parsed configuration, or one of its sections.
        section: Dotted name of the section, or "" for a whole configuration.
        warn: Whether to emit a DeprecationWarning for each replaced key.

    Returns:
        A new dict with the same values under their current keys.

    Raises:
        ConfigError: If a key is set under both its old and its new name.
    """
    prefix = f"{section}." if section else ""
    upgraded = {}
    for name, value in config.items():
        current = RENAMED_KEYS.get(f"{prefix}{name}", name)
        old_key, new_key = f"{prefix}{name}", f"{prefix}{current}"
        if current != name and current in config:
            raise ConfigError(f"{old_key} is the old name of {new_key}, and both are set. Remove {old_key}.")
        if current != name and warn:
            warn_deprecated(f"The configuration key {old_key}", new_key)
        descend = isinstance(value, Mapping) and any(key.startswith(f"{new_key}.") for key in RENAMED_KEYS)
        upgraded[current] = upgrade_keys(value, new_key, warn=warn) if descend else value
    return upgraded


def rename_custom_task(data: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the spec of a stored `DataInfo`, and prefix "custom_" to a custom task whose name is now built in."""
    spec = dict(data["spec"])
    name = spec.get("task")
    # Segmentation came with the reading options in 0.6.0, and the other tasks with "preserves_images" in 0.7.0.
    was_built_in = "reading" in data and (name == "segmentation" or "preserves_images" in data["reading"])
    if name in ("segmentation", "tagging", "generation") and (data.get("replaces_task") or not was_built_in):
        spec["task"] = f"custom_{name}"
    return spec
