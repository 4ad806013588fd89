"""Ordering string labels as in the `label2id` of a transformers module."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from sparkdl._base.text import format_names
from sparkdl.data.io.normalize import normalize_string
from sparkdl.data.source.opening import open_source
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.guesses.label_reading import resolve_multilabel_target
from sparkdl.fitting.guesses.labels import MAX_TEXT_LABELS
from sparkdl.nn import Loss
from sparkdl.tasks.registry import takes_classes

log = logging.getLogger(__name__)


def follow_label_names(
    data: Any, spec: DataSpec, loss: Loss | None, names: tuple[str, ...]
) -> tuple[DataSpec, tuple[str, ...] | None]:
    """Order the labels as in a transformers module's `label2id`, whose keys are `names`. Return (spec, classes).

    For a multi-label target, `names` become the spec's tags. Otherwise they are returned as the classes. If the data
    has a label outside `names`, log a warning and return the unchanged spec and None.
    """
    if spec.tags or not spec.reading.follows_modules:
        return spec, None
    tagged = resolve_multilabel_target(data, spec, loss)[0]
    found = set(map(str, tagged.tags))
    if not found and takes_classes(loss):
        for batch in open_source(data).select(spec).iterate_distinct(spec.label_columns, MAX_TEXT_LABELS):
            found.update(map(normalize_string, batch))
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
