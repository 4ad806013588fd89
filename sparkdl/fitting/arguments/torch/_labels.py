"""Ordering string labels as in the `label2id` of a transformers module."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sparkdl._base.text import format_names
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.labels import resolve_multilabel_target
from sparkdl.guesses.labels import MAX_TEXT_LABELS
from sparkdl.nn import Loss
from sparkdl.read.io.normalize import normalize_string
from sparkdl.read.source.opening import open_source
from sparkdl.tasks.registry import takes_classes


def follow_label_names(
    data: Any, spec: DataSpec, loss: Loss | None, names: tuple[str, ...]
) -> tuple[DataSpec, tuple[str, ...] | None]:
    """Order the labels as in a transformers module's `label2id`, whose keys are `names`. Return (spec, classes).

    For a multi-label target, `names` become the spec's tags. Otherwise they are returned as the classes. The letter
    case is that of the data. If the data has a label outside `names`, return the unchanged spec and None.

    Raises:
        ConfigError: If the data has a label outside `names`, and sorting its labels would move one of the module's
            classes to a different output.
    """
    if spec.tags:
        return spec, None
    tagged = resolve_multilabel_target(data, spec, loss)[0]
    found = set(map(str, tagged.tags))
    if not found and takes_classes(loss):
        for batch in open_source(data).select(spec).iterate_distinct(spec.label_columns, MAX_TEXT_LABELS):
            found.update(map(normalize_string, batch))
    spellings = {label.casefold(): label for label in sorted(found - {*names, *spec.missing})}
    names = tuple(name if name in found else spellings.pop(name.casefold(), name) for name in names)
    unknown = sorted(found - {*names, *spec.missing})
    labels = sorted(found - {*spec.missing})
    if unknown and any(names.index(label) != i for i, label in enumerate(labels) if label in names):
        others = iter(unknown)
        order = [label for name in names if (label := name if name in found else next(others, None))] + [*others]
        raise ConfigError(
            f"The module's label2id has {format_names(names)}, but not {format_names(unknown)}. Give the labels in "
            f"the order of its outputs, as in {'tags' if tagged.tags else 'classes'}={order}."
        )
    if unknown or not found:
        return spec, None
    return (replace(tagged, tags=names), None) if tagged.tags else (spec, names)
