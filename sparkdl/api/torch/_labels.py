"""Ordering string labels as in the `label2id` of a transformers module."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from sparkdl._text import format_names
from sparkdl.api.autoconfig.sampling import iterate_distinct_labels
from sparkdl.api.autoconfig.targets import resolve_multilabel_target
from sparkdl.api.sources import _open_source
from sparkdl.data import DataSpec
from sparkdl.data.io.normalize import normalize_string
from sparkdl.defaults.columns import may_follow_module
from sparkdl.nn import Loss
from sparkdl.tasks.registry import takes_classes

log = logging.getLogger(__name__)


def follow_label_names(
    data: Any, spec: DataSpec, loss: Loss | None, names: tuple[str, ...]
) -> tuple[DataSpec, tuple[str, ...] | None]:
    """Return the spec and the classes, using the module's label `names` as tags or classes if they cover all labels."""
    if spec.tags or not may_follow_module(spec):
        return spec, None
    tagged = resolve_multilabel_target(data, spec, loss)[0]
    found = set(map(str, tagged.tags))
    if not found and takes_classes(loss):
        rows = _open_source(data, None, spec, info=None, labels=None, preprocess=None).rows
        for batch in iterate_distinct_labels(rows, spec.label_columns):
            found |= {normalize_string(label) for label in batch if label is not None}
    if unknown := sorted(found - {*names, *spec.missing}):
        log.warning(
            "the module's label2id has %s, but not %s, so the labels are numbered in sorted order. To keep what its "
            "output layer has learned, spell them alike",
            format_names(names),
            format_names(unknown),
        )
    if unknown or not found:
        return spec, None
    return (replace(tagged, tags=names), None) if tagged.tags else (spec, names)
