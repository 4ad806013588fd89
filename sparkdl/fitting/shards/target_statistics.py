"""Computing target statistics, the label sums by category, from the shards for a new or a stored model."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.logs import inform, question
from sparkdl.api.sources import materialize_shards
from sparkdl.backends.base import Backend, Shards
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.columns.vocabulary import FIRST, Vocabulary
from sparkdl.data import DataInfo
from sparkdl.data.info import replace_statistics
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.cell_sums import MAX_INDEX, NO_LIMIT
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.defaults.columns import is_large_table
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.recipes.selection import STATISTICS_RULES
from sparkdl.fitting.shards.label_sums import sum_labels
from sparkdl.tasks.registry import find_named_task

log = logging.getLogger(__name__)

MAX_KEYS = MAX_INDEX + 1 - FIRST  # of one column


def add_target_statistics(
    shards: Shards, backend: Backend, start: StartingPoint, is_default: bool, chosen: TargetStatistics | None = None
) -> None:
    """Fit the target statistics of a new model, or update those of a stored one, and store them in `shards.info`.

    If `DataSpec.target_statistics` is not set, a new model gets statistics only with `is_default`, and only if they
    help: in some column, the values that occur in 3 to 49 rows must make up a tenth of the rows, and explain 2 % of the
    label's variance beyond a linear model of the numeric columns. On a large table, the column groups that predict the
    label are selected instead. If `chosen` is given, a new model uses its groups.

    Raises:
        ConfigError: If target statistics are requested for labels or columns that do not support them.
    """
    info = shards.info
    encoder = info.preprocess
    if isinstance(encoder, TableEncoder) and encoder.statistics is not None and start.checkpoint is not None:
        shards.info = replace_statistics(info, _resume(encoder.statistics, start, shards, backend))  # type: ignore[misc]
    if not isinstance(encoder, TableEncoder) or encoder.value_counts is None:
        return
    statistics = encoder.statistics
    if statistics is not None:
        assert start.known is not None
        statistics = _update(statistics, start.known.spec, shards, backend)
    elif chosen is not None and start.is_from_scratch:
        statistics = _add_keys(chosen, info)
        statistics = statistics.with_totals(sum_labels(statistics, shards, backend))
    elif _needs_statistics(info, encoder, start, is_default):
        statistics = STATISTICS_RULES["tabular"](encoder, shards, backend)
    if statistics is not None:
        log.info("target statistics of %s", ", ".join(statistics.describe_groups()))
        _warn_of_dropped_cells(statistics, info.spec)
    shards.info = replace_statistics(info, statistics)  # type: ignore[misc]


def count_new_rows(info: DataInfo, rows: Any, *, replaces: bool = False) -> DataInfo:
    """Return a model's data description with rows added to its target statistics, which must not contain them yet.

    With `replaces`, the statistics count only these rows.
    """
    encoder = info.preprocess
    if not isinstance(encoder, TableEncoder) or encoder.statistics is None or not _has_one_label(info):
        return info
    old = info.spec
    split: dict[str, Any] = {"key": old.key, "valid_fraction": old.valid_fraction, "valid_column": old.valid_column}
    spec = replace(info.evaluation_spec, **split)
    labels = info.labels and replace(info.labels, grows=True)
    growing = replace(encoder, grows=True)
    try:
        with materialize_shards(rows, spec, labels=labels, preprocess=growing, info=info) as (backend, shards):
            statistics = _add_keys(encoder.statistics, shards.info)
            totals = sum_labels(statistics, shards, backend)
    except DataError as e:  # such as no training row; the fit reports what is wrong with the data
        log.info("the new rows are not added to the target statistics: %s", e)
        return info
    return replace_statistics(info, statistics.with_totals(totals if replaces else statistics.totals.add(totals)))


def _resume(statistics: TargetStatistics, start: StartingPoint, shards: Shards, backend: Backend) -> TargetStatistics:
    """Recompute a resumed fit's target statistics if its rows have changed, or its checkpoint pooled the folds."""
    if start.has_other_rows(shards.info):
        statistics = replace(statistics, min_rows=shards.info.spec.min_stored_rows)
        return statistics.with_totals(sum_labels(statistics, shards, backend))
    if statistics.min_rows == 1 or not _has_one_label(shards.info):
        return statistics
    return statistics.unite(sum_labels(statistics, shards, backend))


def _update(statistics: TargetStatistics, old: DataSpec, shards: Shards, backend: Backend) -> TargetStatistics:
    """Bring the statistics of a model that was trained with `old` up to date with the rows that fine-tune it."""
    info = shards.info
    if not _has_one_label(info):
        return statistics
    statistics = _add_keys(statistics, info)
    totals = sum_labels(statistics, shards, backend)
    if info.spec.label_columns == old.label_columns:
        return statistics.unite(totals)
    question(
        log,
        "the target statistics count only this fit's rows, because the label has changed. If it is the same "
        "quantity, keep the label's name %r",
        old.label_name,
    )
    return statistics.with_totals(totals)


def _has_one_label(info: DataInfo) -> bool:
    return find_named_task(info.spec) is None and math.prod(info.target_shape) == 1 and not info.spec.tags


def get_value_counts(info: DataInfo) -> Mapping[str, pa.Table]:
    """Return the tables of (value, count) by column, which the reading of the rows has collected."""
    return (info.preprocess.value_counts if isinstance(info.preprocess, TableEncoder) else None) or {}


def _needs_statistics(info: DataInfo, encoder: TableEncoder, start: StartingPoint, is_default: bool) -> bool:
    """Return whether a model without statistics may get them."""
    spec = info.spec
    is_wanted = is_default if spec.target_statistics is None else spec.target_statistics
    if not is_wanted or not (encoder.value_counts or is_large_table(info)):
        return False
    # A single unfilled input is the mark of later rows.
    if not start.is_from_scratch and count_unfilled_inputs(info, start) <= 1:
        if spec.target_statistics and not (start.known and start.known.spec.target_statistics):
            raise ConfigError(
                "Fine-tuning cannot add target statistics to a model that has none. Set data.target_statistics = "
                "false, or train from scratch: without weights, or in retraining with --from-scratch."
            )
        return False
    if not _has_one_label(info) or encoder.has_unstructured_columns:
        if spec.target_statistics and encoder.value_counts:
            raise ConfigError(
                "data.target_statistics needs a classification or regression with one label, and no text, image or "
                "sparse vector column. Remove data.target_statistics."
            )
        return False
    return True


def count_unfilled_inputs(info: DataInfo, start: StartingPoint) -> int:
    """Count the inputs that the network in a bare file of weights has beyond those of `info`. Other starts have 0."""
    if start.weights is None or start.known is not None:
        return 0
    shapes = {name.partition("sequential_0/")[2] or name: t.shape for name, t in start.weights.tensors.items()}
    own = {name: shape for name, shape in shapes.items() if name.startswith(("table_embedding_0/", "graph_0/"))}
    embedded = sum(shape[1] for name, shape in own.items() if name.endswith("/E") and "table_embedding_" in name)
    embedded += sum(math.prod(shape) for name, shape in own.items() if name.endswith("/numbers/v"))
    for layer in (name.removesuffix("/rates") for name in own if name.endswith("_events/rates")):
        embedded += shapes[f"{layer}/rates"][1] * (shapes[f"{layer}/U"][1] + 1)
    parts = getattr(info.shape, "parts", ())
    passed = sum(part.width for part in parts if not (part.size or part.bins or part.sparse))
    return int(shapes.get("members_1/r", (0,))[-1] - embedded - passed)


def _add_keys(statistics: TargetStatistics, info: DataInfo) -> TargetStatistics:
    counts = get_value_counts(info)
    least = info.spec.min_stored_rows
    grown = {name: Vocabulary.fit(counts[name], least, MAX_KEYS, old) for name, old in statistics.vocabularies.items()}
    return replace(statistics, vocabularies=grown, min_rows=least)


def _warn_of_dropped_cells(statistics: TargetStatistics, spec: DataSpec) -> None:
    if names := list(itertools.compress(statistics.describe_groups(), statistics.totals.limits < NO_LIMIT)):
        inform(
            log,
            "the target statistics of %s exceed their share of data.statistics_budget_mb = %g, so their rarest values "
            "count as unseen. Raise the setting for a new model to keep them",
            ", ".join(names),
            spec.resolved_statistics_budget_mb,
        )
