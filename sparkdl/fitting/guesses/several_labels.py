"""Inference of the task of each of several label columns, and of their classes."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl.data.io.arrow import get_logical_type, is_number, is_text
from sparkdl.data.label_kinds.mixed import fold_class, merge_classes
from sparkdl.data.source.base import Source
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.data.text.detection import SAMPLE_ROWS
from sparkdl.data.text_labels import split_numbers_and_words
from sparkdl.data.threshold import find_evident_positive
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.guesses.labels import collect_distinct
from sparkdl.fitting.guesses.selection import Selection
from sparkdl.fitting.guesses.stored import read_resumed_settings
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module
from sparkdl.tasks.registry import CLASSIFICATION, REGRESSION, TASKS, is_fallback_loss, rules_out_classes

MAX_CLASSES = 1_000


def needs_own_tasks(source: Source, sample: pa.Table, spec: DataSpec, given: Selection | None = None) -> bool:
    """Return whether several labels need the task "multitask", because they differ in kind or some are missing.

    Missing labels count only if `given` is passed, which means that the configuration is being inferred. With an
    explicit configuration, they would change the task from one run to the next.
    """
    columns = [sample[name] for name in spec.label_columns]
    types = [get_logical_type(column.type) for column in columns]
    if len(columns) < 2 or not all(is_number(each) or is_text(each) or pa.types.is_null(each) for each in types):
        return False
    if given and not given.skips_invalid:
        found = list(_count_nulls(sample.select(spec.label_columns).to_batches()))
        schema = "first long, second long, nulls long"
        is_whole = len(sample) < SAMPLE_ROWS
        if found or (not is_whole and source.tally(spec.label_columns, _count_nulls, schema, "find null labels")):
            return True
    if given and given.task:
        return False
    tasks = (_infer_task(source, name, column) for name, column in zip(spec.label_columns, columns, strict=True))
    return any(map(is_text, types)) or len(set(tasks)) > 1


def resolve_several_labels(
    source: Source, spec: DataSpec, loss: Any, net: Any, plan: CheckpointPlan | None
) -> tuple[DataSpec, Any]:
    """Return the spec with each label's task and classes, and the loss, if the task is or should be "multitask".

    Raises:
        ConfigError: If the tasks do not match the labels.
        DataError: If a label has no values, too few classes or too many.
    """
    names = spec.label_columns
    has_no_loss = loss is None or is_fallback_loss(loss)
    is_open = has_no_loss and spec.task_name is None and not rules_out_classes(spec) and len(names) > 1
    if is_open:  # a resumed run keeps its task
        resumed = read_resumed_settings(plan)
        is_open = not _takes_labels(net, spec) and (not resumed or resumed.get("data.task") == MULTITASK)
    if source.data is None or not (is_open or spec.task_name == MULTITASK):
        return spec, loss
    if len(names) < 2 or not spec.label_tasks.keys() <= {*names}:
        raise ConfigError(
            f"A task per label needs several label columns that include its keys; got the labels {list(names)} and "
            f"tasks for {list(spec.label_tasks)}. Correct data.label or data.task."
        )
    source = source.select(spec, names=names)
    if len(source.get_fields(names)) < len(names):  # reported when the rows are read
        return spec, loss
    sample = source.read_sample(names)
    if is_open and not needs_own_tasks(source, sample, spec):
        return spec, loss
    tasks = {name: spec.label_tasks.get(name) or _infer_task(source, name, sample[name]) for name in names}
    classes = {name: _collect_classes(source, spec, name) for name in names if tasks[name] == CLASSIFICATION.name}
    spec = replace(spec, task=MULTITASK, label_tasks=tasks, label_classes=classes)
    return spec, TASKS[MULTITASK].default_loss if has_no_loss else loss


def _count_nulls(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the number of missing values in each batch that has any, in the form that `Source.tally` sums."""
    for batch in batches:
        if count := sum(column.is_null(nan_is_null=True).true_count for column in batch.columns):
            yield pa.record_batch({"first": [0], "second": [0], "nulls": [count]})


def _takes_labels(net: Any, spec: DataSpec) -> bool:
    """Return whether the network is a PyTorch module that computes its own loss."""
    arguments = inspect.signature(net.forward).parameters.keys() if is_torch_module(net) else set()
    return is_lightning_module(net) or "labels" in arguments or arguments >= {*spec.label_columns}


def _infer_task(source: Source, name: str, sample: pa.ChunkedArray) -> str:
    """Infer one label's task: classification for booleans, 0 and 1, or words, and regression for other numbers.

    Numbers that are written as text count as numbers.
    """
    kind = get_logical_type(sample.type)
    values = {value for value in sample.drop_null().to_pylist() if value == value}
    if is_text(kind):
        numbers, _ = split_numbers_and_words(values) or ((), ())
        are_classes = {*numbers} <= {0, 1}
    elif values <= {0, 1} and not pa.types.is_boolean(kind):  # the other rows may hold more
        are_classes = all(v in (0, 1) or v != v for v in collect_distinct(source.iterate_distinct([name], 4), 4))
    else:
        are_classes = values <= {0, 1}
    return CLASSIFICATION.name if are_classes else REGRESSION.name


def _collect_classes(source: Source, spec: DataSpec, name: str) -> tuple[Any, ...]:
    """Return the classes of the label `name`: those in the spec, followed by any others that occur in the data."""
    found = collect_distinct(source.iterate_distinct([name], MAX_CLASSES + 1), MAX_CLASSES + 1)
    values = {value.strip() if isinstance(value, str) else value for value in found if value == value}
    values -= {"", *spec.missing}
    if not all(isinstance(value, str | bool) for value in values):
        values = {int(v) for v in values} if all(float(v).is_integer() for v in values) else {*map(str, values)}
    if values and values <= {0, 1}:
        values = {*map(type(min(values)), (0, 1))}
    classes = merge_classes(spec.label_classes.get(name, ()), tuple(sorted(values)))
    if not 2 <= len(classes) <= MAX_CLASSES:
        count = f"more than {MAX_CLASSES:,}" if len(classes) > MAX_CLASSES else len(classes)
        raise DataError(
            f"The label {name!r} must have 2 to {MAX_CLASSES:,} classes; got {count}. Remove it from the labels, or "
            f'set task={{"{name}": "regression"}} if it holds amounts.'
        )
    if len(classes) != 2 or name in spec.label_classes or not isinstance(classes[1], str):
        return classes
    # A label's output and metrics are those of its second class.
    counted = source.tally([name], _count_texts, "value string, unused long, count long", "count the classes")
    counts = [sum(n for value, _, n in counted if fold_class(value) == fold_class(label)) for label in classes]
    return classes[::-1] if find_evident_positive(classes, counts) == 0 else classes


def _count_texts(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the row count of each value of each batch's only column, in the form that `Source.tally` sums."""
    for batch in batches:
        values, counts = batch.column(0).cast(pa.string()).drop_null().value_counts().flatten()
        yield pa.record_batch({"value": values, "unused": pa.repeat(0, len(values)), "count": counts})
