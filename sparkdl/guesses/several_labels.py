"""Inference of the task of each of several label columns, and of their classes."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.typing import Label
from sparkdl.columns.labels.indices import merge_spellings
from sparkdl.columns.labels.mixed import list_missing_classes, merge_classes
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.data.stats.label_checks import check_class_labels
from sparkdl.data.threshold import find_evident_positive
from sparkdl.errors import ConfigError, DataError
from sparkdl.guesses.label_reading import infer_label_task
from sparkdl.guesses.labels import collect_distinct
from sparkdl.guesses.parents import read_stored_spec
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.profiling import profile_columns
from sparkdl.guesses.reading import infer_label_unit
from sparkdl.guesses.selection import Selection
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import is_categorical
from sparkdl.tasks.registry import CLASSIFICATION, MULTILABEL, REGRESSION, TASKS, is_fallback_loss, rules_out_classes

MAX_CLASSES = 1_000


def needs_own_tasks(
    source: Source, sample: pa.Table, columns: Sequence[ColumnProfile], spec: DataSpec, given: Selection, *, masks: bool
) -> bool:
    """Return whether several labels need the task "multitask", because they are neither all amounts nor all 0 or 1.

    With `masks`, missing labels need it too. In an explicit configuration, they would change the task between runs.
    """
    names = spec.label_columns
    types = [get_logical_type(sample[name].type) for name in names]
    if len(names) < 2 or not all(is_number(each) or is_text(each) or pa.types.is_null(each) for each in types):
        return False
    if masks and not given.skips_invalid:
        found = list(_count_nulls(sample.select(names).to_batches()))
        schema = "first long, second long, nulls long"
        is_whole = len(sample) < SAMPLE_ROWS
        if found or (not is_whole and source.tally(names, _count_nulls, schema, "find null labels")):
            return True
    if given.task:
        return False
    if any(map(is_text, types)) or spec.unlabelled is not None:
        return True
    if infer_label_task(source, sample, columns, spec, given)[0] is MULTILABEL:
        return False
    return any(_infer_task(source, sample, columns, spec, name, given) != REGRESSION.name for name in names)


def resolve_several_labels(
    source: Source, spec: DataSpec, loss: Any, net: Any, read_resumed: Callable[[], Mapping[str, Any]], weights: object
) -> tuple[DataSpec, Any]:
    """Return the spec with each label's task, classes and unit, and the loss, if the task is or should be "multitask".

    A resumed run keeps its tasks and the order of its classes, and so does a fit that fine-tunes `weights`.
    `read_resumed` returns the flattened settings of a checkpoint or a search's journal, or {} for a new run.

    Raises:
        ConfigError: If the tasks do not match the labels.
        DataError: If a label's task is unclear, or it has too few classes or too many.
    """
    names = spec.label_columns
    has_no_loss = loss is None or is_fallback_loss(loss)
    is_open = has_no_loss and spec.task_name is None and not rules_out_classes(spec) and len(names) > 1
    if source.data is None or not ((is_open and not _takes_labels(net, spec)) or spec.task_name == MULTITASK):
        return spec, loss
    resumed = read_resumed()
    if is_open and resumed and not any(key.startswith("data.label_tasks.") for key in resumed):
        return spec, loss
    if len(names) < 2 or not spec.label_tasks.keys() <= {*names}:
        raise ConfigError(
            f"A task per label needs several label columns that include its keys; got the labels {list(names)} and "
            f"tasks for {list(spec.label_tasks)}. Correct data.label or data.task."
        )
    parent = read_stored_spec(weights)
    tasks = _recall(spec, "label_tasks", resumed, parent)
    features = spec.features if len(tasks) < len(names) else ()  # which may show that integers are classes
    source = source.select(spec, names=[*features, *names])
    if len(source.get_fields(names)) < len(names):  # reported when the rows are read
        return spec, loss
    features = tuple(field.name for field in source.get_fields(features))
    sample = source.read_sample([*features, *names])
    columns = profile_columns(sample, features, source.rows, source.path or "")
    given = Selection(features)
    if is_open and not tasks and not needs_own_tasks(source, sample, columns, spec, given, masks=False):
        return spec, loss
    tasks = {name: tasks.get(name) or _infer_task(source, sample, columns, spec, name, given) for name in names}
    amounts = [name for name in names if tasks[name] == REGRESSION.name]
    known = _recall(spec, "label_classes", resumed, parent)
    classes = {name: _collect_classes(source, spec, name, known.get(name, ())) for name in names if name not in amounts}
    units = {name: infer_label_unit(_isolate(spec, name, REGRESSION.name), source).label_unit for name in amounts}
    unit: Any = spec.label_unit or {name: unit for name, unit in units.items() if unit} or ""
    spec = replace(spec, task=MULTITASK, label_tasks=tasks, label_classes=classes, label_unit=unit)
    return spec, TASKS[MULTITASK].default_loss if has_no_loss else loss


def _recall(spec: DataSpec, key: str, resumed: Mapping[str, Any], parent: DataSpec | None) -> dict[str, Any]:
    """Return each label's value of the setting `key`. The spec takes precedence over `resumed`, then `parent`."""
    own, inherited = getattr(spec, key), getattr(parent, key, {})
    found = {n: own.get(n) or resumed.get(f"data.{key}.{n}") or inherited.get(n) for n in spec.label_columns}
    return {name: value for name, value in found.items() if value}


def _isolate(spec: DataSpec, name: str, task: str | None = None) -> DataSpec:
    """Return the spec of a fit that has only the label `name`."""
    text = tuple({name}.intersection(spec.text))
    return DataSpec(spec.features, name, task=task, text=text, missing=spec.missing)


def _count_nulls(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the number of missing values in each batch that has any, in the form that `Source.tally` sums."""
    for batch in batches:
        if count := sum(column.is_null(nan_is_null=True).true_count for column in batch.columns):
            yield pa.record_batch({"first": [0], "second": [0], "nulls": [count]})


def _takes_labels(net: Any, spec: DataSpec) -> bool:
    """Return whether the network is a PyTorch module that computes its own loss."""
    arguments = inspect.signature(net.forward).parameters.keys() if is_torch_module(net) else set()
    return is_lightning_module(net) or "labels" in arguments or arguments >= {*spec.label_columns}


def _infer_task(
    source: Source, sample: pa.Table, columns: Sequence[ColumnProfile], spec: DataSpec, name: str, given: Selection
) -> str:
    """Infer one label's task, as if it were the only label."""
    if is_categorical(source, name):
        return CLASSIFICATION.name
    fix = f'With several labels, write task={{"{name}": "classification"}} or task={{"{name}": "regression"}}.'
    try:
        task, _ = infer_label_task(source, sample, columns, _isolate(spec, name), given)
    except DataError as e:
        raise DataError(f"{e} {fix}") from e
    if task not in (CLASSIFICATION, REGRESSION):
        raise DataError(f"Each of several labels must hold one class or number; got lists in column {name!r}. {fix}")
    return task.name


def _collect_classes(source: Source, spec: DataSpec, name: str, known: Sequence[Label]) -> tuple[Any, ...]:
    """Return the classes of the label `name`: the `known` ones, followed by any others that occur in the data."""
    values = collect_distinct(source.iterate_distinct([name], MAX_CLASSES + 1), MAX_CLASSES + 1)
    values -= list_missing_classes(spec, name, values, known)
    if not all(isinstance(value, str | bool) for value in values):
        values = {int(v) for v in values} if all(float(v).is_integer() for v in values) else {*map(str, values)}
    elif 0 < len(values) <= MAX_CLASSES and isinstance(min(values), str) and name not in spec.text:
        counts = Counter[str]()
        schema = "value string, unused long, count long"
        for value, _, rows in source.tally([name], _count_texts, schema, "count the classes"):
            counts[value] += rows * (value in values)
        if not known:
            check_class_labels(_isolate(spec, name, CLASSIFICATION.name), +counts)
        values = {value.strip() for value in merge_spellings(+counts)}
    if values and values <= {0, 1} and not known:
        values = {*map(type(min(values)), (0, 1))}
    classes = merge_classes(tuple(known), tuple(sorted(values)))
    if not 2 <= len(classes) <= MAX_CLASSES:
        count = f"more than {MAX_CLASSES:,}" if len(classes) > MAX_CLASSES else len(classes)
        raise DataError(
            f"The label {name!r} must have 2 to {MAX_CLASSES:,} classes; got {count}. Remove it from the labels, or "
            f'set task={{"{name}": "regression"}} if it holds amounts.'
        )
    # A label's output and metrics are those of its second class, so only the names may decide the order.
    return classes[::-1] if not known and find_evident_positive(classes) == 0 else classes


def _count_texts(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the row count of each value of each batch's only column, in the form that `Source.tally` sums."""
    for batch in batches:
        values, counts = batch.column(0).cast(pa.string()).drop_null().value_counts().flatten()
        yield pa.record_batch({"value": values, "unused": pa.repeat(0, len(values)), "count": counts})
