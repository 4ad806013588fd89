"""The migration of stored files, and the only code that knows what earlier releases wrote.

docs/upgrading.md lists the formats.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sparkdl.errors import ModelFormatError, SparkdlError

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


def upgrade_key(key: str) -> str:
    """Return today's name of a stored dotted configuration key."""
    return f"{key.partition('.')[0]}.{RENAMED_KEYS[key]}" if key in RENAMED_KEYS else key


def upgrade_keys(config: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the sections of a stored configuration, with today's names for their keys."""
    upgraded = dict(config)
    for section, table in config.items():
        if isinstance(table, Mapping):
            upgraded[section] = {RENAMED_KEYS.get(f"{section}.{key}", key): value for key, value in table.items()}
    return upgraded


def upgrade_toml(config: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade the only renamed key that `to_toml()` has written: that of a searched strategy, in 0.2.0."""
    return {**config, **upgrade_keys({"strategy": config["strategy"]})} if "strategy" in config else dict(config)


def rename_custom_task(data: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the spec of a stored `DataInfo`, and prefix "custom_" to a custom task whose name is now built in."""
    spec = dict(data["spec"])
    name = spec.get("task")
    # Segmentation came with the reading options in 0.6.0, and the other tasks with "preserves_images" in 0.7.0.
    was_built_in = "reading" in data and (name == "segmentation" or "preserves_images" in data["reading"])
    if name in ("segmentation", "tagging", "generation") and (data.get("replaces_task") or not was_built_in):
        spec["task"] = f"custom_{name}"
    return spec
