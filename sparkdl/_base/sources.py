"""The sources of a fit's settings: the user, a stored model, or a named rule."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class SettingSource(NamedTuple):
    """The name under which a model reports a source, and for a rule the module that defines it."""

    name: str
    module: str = ""


class Decision(NamedTuple):
    """The settings after a source has acted. The source is credited with the values that have changed.

    `values` maps a section, such as "optimizer", to its object, or a dotted key to its value.
    """

    source: SettingSource
    values: Mapping[str, Any]


USER = SettingSource("user")
DEFAULT = SettingSource("default")
STORED_MODEL = SettingSource("stored model")
CHECKPOINT = SettingSource("checkpoint")
