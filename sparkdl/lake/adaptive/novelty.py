"""Detection of new classes, tags and input sizes in a sample of the new rows."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import pyarrow as pa

from sparkdl.api.model import TrainedModel
from sparkdl.columns.labels.strings import split_tags
from sparkdl.columns.labels.tags import list_separators
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.lake.partitions.invalid_rows import attribute_invalid_rows
from sparkdl.read.io.normalize import normalize_string

SIZE_REASONS = (": wrong length in ", ": wrong size in ")
# Fewer rows of unknown classes are the tail of rare classes, which an ordinary update adds.
MIN_ROWS = 5
MIN_SHARE = 0.005


class Novelty(NamedTuple):
    """The result of checking new rows: whether they have a new class, and any reason to train from scratch."""

    has_new_class: bool = False
    misfit: str | None = None


def find_novelty(model: TrainedModel, rows: pa.Table, given: DataSpec) -> Novelty:
    """Check rows for new classes, tags and input sizes. A new size counts only if the user's spec `given` has no shape.

    Raises:
        DataError: If a row is invalid for another reason.
    """
    if not len(rows):
        return Novelty()
    scorer = model.scorer
    try:
        with attribute_invalid_rows(model.data.evaluation_spec):
            encoded = scorer.convert_labelled_batch_to_arrays(rows.combine_chunks().to_batches()[0])
    except InvalidRowsError as e:
        is_open = given.shape is None and len(given.features) == 1 and not given.columns
        if is_open and any(f"{given.features[0]!r}{reason}" in str(e) for reason in SIZE_REASONS):
            return Novelty(misfit=f"the size of {given.features[0]} has changed")
        raise
    least = max(MIN_ROWS, MIN_SHARE * len(rows))
    if model.data.spec.tags and not given.tags and _count_new_tags(rows, model.data.spec) >= least:
        return Novelty(misfit=f"{given.label_name} has a new tag")
    for i, name in enumerate(model.data.spec.label_columns):
        classes = model.data.spec.label_classes.get(name)
        if encoded is not None and classes and (encoded.rows.y[:, i] == len(classes)).sum() >= least:
            return Novelty(has_new_class=True, misfit=f"{name} has a new class")
    if encoded is None or not model.data.classes:
        return Novelty()
    _, is_known = scorer.bound_task.encode_targets(encoded.rows.y, scorer.data)
    return Novelty(has_new_class=bool((~is_known).sum() >= least))


def _count_new_tags(rows: pa.Table, spec: DataSpec) -> int:
    """Count the rows of the most frequent tag that a multi-label model lacks."""
    known = {normalize_string(str(tag)) for tag in spec.tags}
    counts = Counter[str]()
    for value in rows[spec.label_name].drop_null().to_pylist():
        if isinstance(value, str):
            text = normalize_string(value)
            value = () if text in (*known, *spec.missing) else split_tags(text, list_separators(spec))
        counts.update({normalize_string(str(tag)) for tag in value if tag is not None} - known)
    return max(counts.values(), default=0)
