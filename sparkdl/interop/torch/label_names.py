"""Reading and writing the class names (`id2label`) in the configuration of a transformers module."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

from sparkdl._base.logs import inform
from sparkdl._base.text import format_names

log = logging.getLogger(__name__)


def read_label_names(module: Any) -> tuple[str, ...]:
    """Return a module's class names, or () if they are absent, duplicated or placeholders such as LABEL_0."""
    config = getattr(module, "config", None)
    inverse = {index: name for name, index in (getattr(config, "label2id", None) or {}).items()}
    for by_index in (getattr(config, "id2label", None) or {}, inverse):
        names = [by_index.get(k) for k in range(len(by_index))]
        distinct = {name for name in names if isinstance(name, str)}
        if len(distinct) == len(names) and distinct != {f"LABEL_{k}" for k in range(len(names))}:
            return tuple(map(str, names))
    return ()


def write_label_names(module: Any, names: Sequence[Any]) -> None:
    """Set `id2label` and `label2id` in a module's configuration, in place, if `names` has one string per output."""
    count = len(getattr(getattr(module, "config", None), "id2label", None) or ())
    if len(names) != count or set(map(type, names)) != {str}:
        return
    if (old := read_label_names(module)) and old != tuple(names):
        inform(log, "the trained labels %s replace %s in the copy's id2label", format_names(names), format_names(old))
    module.config.id2label = dict(enumerate(names))
    module.config.label2id = {name: k for k, name in enumerate(names)}
