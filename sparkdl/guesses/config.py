"""The inferred configuration, and its conversion to a dict of sections and to commented TOML."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Any

import jinja2

from sparkdl._base.credentials import redact
from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import DataConfig
from sparkdl.nn import Loss
from sparkdl.tasks.registry import MULTILABEL, NETWORK_TASKS, REGRESSION, TASKS

STORED = ("skipped", "regression", "multilabel", "ambiguous", "network", "task", "options", "asked")


@dataclass(frozen=True)
class InferredConfig:
    """A configuration inferred from data.

    Attributes:
        data: Paths, reader options and label.
        features: Column kind of each feature, as in [data.columns]. The kind "array" marks a single array feature,
            "pixels" an array with the shape of an image, and "recording" a time series of varying length.
        skipped: Reason for leaving out each remaining column.
        regression: Whether the label is a regression target.
        multilabel: Whether the label is a list of tags or several 0/1 columns.
        ambiguous: Numeric features that may be categorical codes, such as postal codes.
        network: The default network for the features.
        task: The name of the task, if the loss does not imply it.
        options: Further arguments of `DataSpec`.
        reason: Why that network was chosen.
        warnings: Warnings to log about the inferred configuration.
        asked: The label and the user's settings from which it was inferred. See `Selection.describe`.
    """

    data: DataConfig
    features: dict[str, dict[str, Any]]
    skipped: dict[str, str]
    regression: bool
    multilabel: bool = False
    ambiguous: tuple[str, ...] = field(default=(), kw_only=True)
    network: str = field(default=DEFAULT, kw_only=True)
    task: str | None = field(default=None, kw_only=True)
    options: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    reason: str = field(default="", kw_only=True)
    warnings: tuple[str, ...] = field(default=(), kw_only=True)
    asked: Mapping[str, Any] = field(default_factory=dict, kw_only=True)

    def to_json(self) -> dict[str, Any]:
        """Return what was decided, for a checkpoint. The features become pairs, which keep their order."""
        record = {name: getattr(self, name) for name in STORED}
        return record | {"features": [*self.features.items()]}

    @classmethod
    def from_json(cls, data: DataConfig, record: Mapping[str, Any]) -> InferredConfig:
        """Rebuild the result of `to_json`."""
        stored = {name: record[name] for name in STORED}
        stored["ambiguous"] = tuple(record["ambiguous"])
        return cls(data, dict(record["features"]), **stored)

    @property
    def loss(self) -> str | None:
        """The name of the loss, or None for the default loss."""
        if self.task is not None:
            return TASKS[self.task].listed_loss
        if self.regression:
            return "mse"
        return "binary_cross_entropy" if self.multilabel else None

    @property
    def fallback_loss(self) -> Loss | None:
        """The inferred task's `default_loss` object, which a PyTorch module's own loss overrides."""
        return {"mse": REGRESSION.default_loss, "binary_cross_entropy": MULTILABEL.default_loss}.get(self.loss or "")

    @property
    def spec_arguments(self) -> dict[str, Any]:
        """The inferred arguments of `DataSpec`."""
        task = {} if self.task is None or self.network in NETWORK_TASKS else {"task": self.task}
        return {"features": list(self.features), **task, **self.options}

    def format_overrides(self, *, is_folder: bool) -> str:
        """Return a line for the user that lists the settings which override the inferred configuration."""
        kinds = {kind["kind"] for kind in self.features.values()}
        settings = ["task", "features", "exclude", "the network", "data.columns (kinds)"]
        if kinds & {"number", "category", "time"}:
            settings.append("data.ambiguous (codes)")
        if kinds & {"array", "pixels", "categories", "sparse_vector"}:
            settings.append("data.shape, data.standardize or data.mean and data.std (arrays)")
        if is_folder:
            settings.append("label or data.format (layout), valid or data.valid_fraction (splits)")
        return f"to choose otherwise, set: {', '.join(settings)}"

    def to_dict(self) -> dict[str, Any]:
        """Return the inferred configuration as a dict of sections, with credentials masked."""
        data = self.data
        label = data.spec.label
        keys = {
            "train": data.train,
            "valid": data.valid,
            "test": data.test,
            "format": data.format,
            **redact({"options": dict(data.options)}),
            "label": list(label) if isinstance(label, tuple) else label,
            "ambiguous": list(self.ambiguous),
        }
        return {
            "data": {key: value for key, value in keys.items() if value} | self.spec_arguments,
            "model": {"name": self.network},
            **({"loss": {"name": self.loss}} if self.loss else {}),
            "training": {},
            "output": {"model": "model"},
        }

    def to_toml(self) -> str:
        """Render the configuration as commented TOML, with credentials masked."""
        environment = jinja2.Environment(trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined)
        environment.filters["toml"] = lambda value: json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
        template = (files("sparkdl.guesses") / "templates" / "config.toml.jinja").read_text("utf-8")
        return environment.from_string(template).render(config=self, data=self.to_dict()["data"])
