"""The configuration that is inferred from data, as commented TOML and as sections."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Any

import jinja2

from sparkdl.config import DataConfig
from sparkdl.credentials import redact
from sparkdl.versions import tomllib


@dataclass(frozen=True)
class InferredConfig:
    """A configuration inferred from data.

    Attributes:
        data: Paths, reader options and label.
        features: Column type of each feature, as in [data.columns]. The kind "array" marks a single array feature,
            and "pixels" one that has the shape of an image.
        skipped: Reason for leaving out each remaining column.
        regression: Whether the label is a regression target.
        multilabel: Whether the label is a list of tags or several 0/1 columns.
        ambiguous: Numeric features that may be codes.
        network: "anomaly" or "autoencoder" for a task without a label.
        task: The name of a task that no loss implies.
    """

    data: DataConfig
    features: dict[str, dict[str, Any]]
    skipped: dict[str, str]
    regression: bool
    multilabel: bool = False
    ambiguous: tuple[str, ...] = field(default=(), kw_only=True)
    network: str | None = field(default=None, kw_only=True)
    task: str | None = field(default=None, kw_only=True)

    def to_toml(self) -> str:
        """Render the configuration as commented TOML, with credentials masked."""
        environment = jinja2.Environment(trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined)
        environment.filters["toml"] = lambda value: json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
        template = (files("sparkdl.api.autoconfig") / "templates" / "config.toml.jinja").read_text("utf-8")
        return environment.from_string(template).render(vars(self) | redact({"options": dict(self.data.options)}))

    def to_dict(self) -> dict[str, Any]:
        """Return the inferred configuration as a dict of sections, with credentials masked."""
        return tomllib.loads(self.to_toml())
