"""The settings of a finished or planned fit, as a user sees them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from sparkdl._base.codec.toml import format_toml_value, to_toml
from sparkdl._base.sources import DEFAULT
from sparkdl._base.text import format_table
from sparkdl.errors import ConfigError

__all__ = ["ResolvedSettings", "Setting"]

FORMAT_VERSION = 1
MAX_VALUE_CHARS = 48


class Setting(NamedTuple):
    """One setting of a fit.

    Attributes:
        value: The value, as in a configuration file.
        source: "user", "stored model", "checkpoint", the name of a rule, or "default" if nothing has changed the
            default of the argument.
        module: For a rule, the module that defines the rule.
    """

    value: Any
    source: str
    module: str = ""


class ResolvedSettings(Mapping[str, Setting]):
    """Every setting of a fit with its source, by configuration key. Available as `model.settings`.

    Printing lists the settings whose source is not "default".

    `to_arguments` and `to_toml` repeat the fit. The weights can differ with an asynchronous strategy, a time budget or
    `precision = "auto"`. The result of a search, a distillation or adaptive retraining cannot be repeated in this way.

    A fit chooses only the settings that you omit or set to None.

    Args:
        settings: The settings by key.
        arguments: The recorded arguments of `fit`, or None if no single call repeats the training.

    Example:
        >>> import pandas as pd
        >>> import sparkdl
        >>> rows = pd.DataFrame({"x": [-2.0, -1.0, 1.0, 2.0], "y": ["low", "low", "high", "high"]})
        >>> model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec(["x"], "y"), training={"epochs": 2})
        >>> model.settings["training.epochs"].source
        'user'
        >>> repeated = sparkdl.fit(rows, **model.settings.to_arguments())
        >>> bool((repeated.params == model.params).all())
        True
    """

    def __init__(self, settings: Mapping[str, Setting], arguments: Mapping[str, Any] | None = None) -> None:
        self._settings = dict(settings)
        self._arguments = arguments

    def __getitem__(self, key: str) -> Setting:
        return self._settings[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._settings)

    def __len__(self) -> int:
        return len(self._settings)

    def __repr__(self) -> str:
        rows = [row for row in format_rows(self, MAX_VALUE_CHARS) if row[2] != DEFAULT.name]
        return format_table([("setting", "value", "source"), *rows], align="<")

    def to_arguments(self, **replacements: Any) -> dict[str, Any]:
        """Return the arguments with which `sparkdl.fit(rows, **arguments)` repeats the fit.

        They are the user's settings and the worker count. The weights are bitwise identical for the same
        release, rows, backend and processor type, unless the strategy is asynchronous, a time budget or an
        interrupt ended the fit, or the fit was resumed with a different number of epochs or workers.

        Args:
            **replacements: Arguments of `fit` to add or replace. A model stores neither data nor code, so a separate
                validation set, a PyTorch module or a custom class must be passed again.

        Returns:
            Keyword arguments for `sparkdl.fit`.

        Raises:
            ConfigError: If such an argument is missing, or the model is not the result of a single fit.
        """
        from sparkdl.defaults.repeating import build_arguments  # which loading a model does not need

        return build_arguments(self._require_arguments(), replacements)

    def to_toml(self) -> str:
        """Return the configuration with which `sparkdl train FILE --data ROWS --output MODEL` repeats the fit.

        The weights are identical under the conditions of `to_arguments`, unless a custom callback has changed them.
        With `[lake]` and `[registry]` added, `sparkdl retrain` accepts the configuration.

        Returns:
            The text of a configuration file. If the fit had a separate validation set, `train` needs `data.valid`.

        Raises:
            ConfigError: If the network, the loss or a metric was code, or the model is not the result of a single fit.
        """
        from sparkdl.defaults.repeating import build_sections

        arguments = self._require_arguments()
        note = "# The fit also had custom callbacks, which a configuration cannot hold.\n"
        return note * ("callbacks" in arguments["missing"]) + to_toml(build_sections(arguments)) + "\n"

    def _require_arguments(self) -> Mapping[str, Any]:
        if self._arguments is None:
            raise ConfigError(
                "Only the result of a single call of fit can be repeated; these settings come from a plan, a search, "
                "distillation, retraining or another run's checkpoint. Repeat that operation instead."
            )
        return self._arguments


def format_rows(settings: ResolvedSettings, max_chars: int) -> list[tuple[str, str, str]]:
    """Return the key, the shortened value and the source of each setting, with the unchanged defaults last."""
    rows = []
    for key, setting in settings.items():
        text = format_toml_value(setting.value, digits=6)
        rows.append((key, text if len(text) <= max_chars else f"{text[: max_chars - 3]}...", setting.source))
    return sorted(rows, key=lambda row: row[2] == DEFAULT.name)


def settings_to_json(settings: ResolvedSettings) -> dict[str, Any]:
    """Return the form that a model stores."""
    values = {key: setting._asdict() for key, setting in settings.items()}
    return {"format_version": FORMAT_VERSION, "values": values, "arguments": settings._arguments}


def settings_from_json(data: Mapping[str, Any]) -> ResolvedSettings | None:
    """Rebuild stored settings. Return None for a later format, because a model predicts without them."""
    if data["format_version"] > FORMAT_VERSION:
        return None
    return ResolvedSettings({key: Setting(**entry) for key, entry in data["values"].items()}, data["arguments"])
