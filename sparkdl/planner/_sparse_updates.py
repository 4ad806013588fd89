"""The part of a model that a step with sparse embedding updates computes and exchanges."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from sparkdl.columns.encoder import TableEncoder
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.train import FitSpec
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet


def resolve_embedding_updates(fit_spec: FitSpec, strategy: Strategy) -> FitSpec:
    """Return the task with dense updates if the strategy does not support sparse ones."""
    setup = TrainingSetup(strategy, fit_spec.training, fit_spec.optimizer)
    sparse = setup._replace(training=replace(fit_spec.training, embedding_updates="sparse"))
    if fit_spec.sparse_embeddings is None or len([*find_conflicts(sparse)]) <= len([*find_conflicts(setup)]):
        return fit_spec
    return replace(fit_spec, training=replace(fit_spec.training, embedding_updates="dense"))


def estimate_working_set(fit_spec: FitSpec, samples: float) -> EmbeddingWorkingSet | None:
    """Select as many rows of each sparse table as `samples` samples are expected to look up.

    Return None, for the whole model, if updates are dense or the samples are not table rows of a fixed size.
    """
    tables = fit_spec.sparse_embeddings
    if (
        tables is None
        or fit_spec.info.max_batch_rows is not None
        or not isinstance(fit_spec.info.preprocess, TableEncoder)
    ):
        return None
    counts = (math.ceil(table.estimate_used_rows(fit_spec.info, samples)) for table in tables.tables)
    rows = [start + np.arange(count) for start, count in zip(tables.table_row_boundaries, counts, strict=False)]
    return EmbeddingWorkingSet(fit_spec.model, tables, np.concatenate(rows))
