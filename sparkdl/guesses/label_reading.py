"""Reading the labels from which the task is inferred."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa

from sparkdl.columns.conventions.word_rows import are_words, list_sentence_names
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.label_checks import suggest_other_task
from sparkdl.guesses.class_numbers import holds_classes
from sparkdl.guesses.label_detection import may_tag
from sparkdl.guesses.labels import MAX_TEXT_LABELS, infer_task
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.selection import Selection
from sparkdl.read.io.arrow import get_logical_type, is_list, is_number, is_text
from sparkdl.read.source.base import Source
from sparkdl.tasks import Task
from sparkdl.tasks.registry import (
    takes_classes,
)


def read_labelled_sample(source: Source, spec: DataSpec, features: Sequence[str], given: Selection) -> pa.Table:
    """Return a sample of the features and labels, including sentence id columns if the rows may be tagged words."""
    names = [*features, *spec.label_columns]
    sample = source.read_sample(names)
    sentences = [name for name in list_sentence_names(source.column_names) if name not in names]
    texts = (sample[n] for n in features if n in sample.column_names and is_text(get_logical_type(sample[n].type)))
    if sentences and may_tag(spec, given) and any(are_words(each.drop_null().to_pylist()) for each in texts):
        return source.read_sample([*names, *sentences])
    return sample


def infer_label_task(
    source: Source, sample: pa.Table, columns: Sequence[ColumnProfile], spec: DataSpec, given: Selection
) -> tuple[Task, bool]:
    """Infer the task, such as classification or regression, from the label column.

    Also return whether the spec must name the task, because the classes resemble amounts or tags.
    The data may be sorted by label, so the distinct labels of all rows are read unless `sample` is conclusive.
    """
    label = sample[spec.label_columns[0]]
    dtype = get_logical_type(label.type)
    if is_list(dtype):
        return infer_task(spec, dtype, map(pa.ChunkedArray.to_pylist, [label]), given.task), False
    count = partial(source.count_rows, spec.label_columns)
    batches: Iterable[Sequence[Any]] = source.iterate_distinct(spec.label_columns, MAX_TEXT_LABELS)
    sampled = label.drop_null().to_pylist() if is_number(dtype) else []
    if pa.types.is_boolean(dtype) and len(spec.label_columns) == 1:
        batches = ()
    elif pa.types.is_integer(dtype) or any(float(value) % 1 > 0 for value in sampled):
        batches = itertools.chain([sampled], batches)  # which may imply regression, whatever the other rows hold
    seen: set[Any] = set()

    def read_batches() -> Iterator[Sequence[Any]]:
        for batch in batches:
            seen.update(batch)
            yield batch

    are_classes = partial(holds_classes, spec.label_name, sample, columns, given.modality)
    task = infer_task(spec, dtype, read_batches(), given.task, count_rows=count, are_classes=are_classes)
    return task, takes_classes(task.default_loss) and bool(given.has_row_labels or suggest_other_task(seen - {None}))
