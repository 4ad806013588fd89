"""Multi-label targets that are given as a list of tags per row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.labels.strings import (
    SEPARATORS,
    find_rows_with,
    is_missing_tag_list,
    measure_multi_hot,
    split_tags,
)
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import normalize_string, normalize_string_array, null_mask


def list_separators(spec: DataSpec) -> str:
    """Return the characters that may separate the tags of a string, in order of precedence."""
    return f"{SEPARATORS} " if spec.spaced_tags else SEPARATORS


def encode_multi_hot_labels(
    batch: pa.RecordBatch,
    name: str,
    tags: Sequence[int | str],
    problems: InvalidRowCollector,
    *,
    missing: Sequence[str] = (),
    separators: str = SEPARATORS,
) -> Array:
    """Convert a column of label lists to a multi-hot matrix (N, len(tags)).

    `tags` lists the known labels. Other labels are ignored, and a null list makes its row invalid. The lists
    may be written as strings, among which the `missing` markers are invalid too.
    """
    lists, known = get_decoded_column(batch, name), pa.array(tags)
    problems.add(name, "null", np.flatnonzero(null_mask(lists)), "null")
    if is_text(lists.type):
        lists = _parse_tag_lists(name, lists, tags, missing, separators, problems)
    values = lists.flatten().cast(known.type)
    if isinstance(tags[0], str):
        values, known = normalize_string_array(values), normalize_string_array(known)
    index = pc.index_in(values, known).fill_null(-1).to_numpy()
    rows = np.repeat(np.arange(len(lists)), pc.list_value_length(lists).fill_null(0).to_numpy())
    y = np.zeros((len(lists), len(tags)), np.uint8)
    y[rows[index >= 0], index[index >= 0]] = 1
    return y


def _parse_tag_lists(
    name: str,
    texts: pa.Array,
    tags: Sequence[int | str],
    missing: Sequence[str],
    separators: str,
    problems: InvalidRowCollector,
) -> pa.Array:
    """Convert strings to lists of the known tags. A string that is a known tag is not split, whatever it contains."""
    known = {normalize_string(str(tag)): tag for tag in tags}
    coded = texts.dictionary_encode()
    lists = []
    invalid = []
    for text in coded.dictionary.to_pylist():
        whole = normalize_string(text)
        parts = [whole] if whole in known else None
        if parts is None and not (whole and is_missing_tag_list(whole, missing)):
            parts = split_tags(whole, separators)
        if tuple(tags) == tuple(range(len(tags))) and measure_multi_hot([whole]) == len(tags) > 2:
            parts = [str(k) for k, value in enumerate(split_tags(whole, ", ") or ()) if value in ("1", "1.0", "True")]
        lists.append([known[part] for part in parts or () if part in known])
        if parts is None:
            invalid.append(text)
    if invalid:
        problems.add(name, "not a list of tags", find_rows_with(texts, invalid), invalid[0])
    return pa.array(lists, pa.list_(pa.array(tags).type)).take(coded.indices)


def reuse_multilabel_classes(spec: DataSpec, initial_model_spec: DataSpec) -> DataSpec:
    """Copy the initial model's multi-label classes into the data spec, so that fine-tuning keeps their order.

    New tags follow them. The initial model also decides whether spaces separate tags.
    """
    if not (spec.tags and initial_model_spec.tags):
        return spec
    if spec.spaced_tags and any(" " in str(tag) for tag in initial_model_spec.tags):
        return replace(spec, tags=initial_model_spec.tags, spaced_tags=initial_model_spec.spaced_tags)
    tags = spec.tags
    if initial_model_spec.spaced_tags and spec.spaced_tags is None:  # the new rows may be too few to show it
        spec = replace(spec, spaced_tags=True)
        tags = tuple(dict.fromkeys(word for tag in tags for word in str(tag).split()))
    known = set(map(str, initial_model_spec.tags))
    new = [tag for tag in tags if str(tag) not in known]
    if len(new) == len(tags):
        raise ConfigError(
            "The initial model must know some of the tags in the new data; got only others, such as "
            f"{new[0]!r}. Spell them as in its training data, or train from scratch."
        )
    if isinstance(initial_model_spec.tags[0], str):
        new = list(map(str, new))
    return replace(spec, tags=(*initial_model_spec.tags, *new))
