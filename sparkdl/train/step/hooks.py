"""Batch hooks: what a fit's options add to a worker's minibatches, such as noise, soft targets or sampled rows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.category_dropout import CategoryDropout
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.nn import Ctx, Loss
from sparkdl.nn.model import Objective
from sparkdl.nn.row_sample import RowSample
from sparkdl.train.config import FitSpec
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.step.distillation import Teacher
from sparkdl.train.step.mixup import MixupCoefficients, draw_mixup_coefficients

SAMPLED_ROWS = 17  # random stream ID in the seed tuple (seed, stream, epoch, step)


class Minibatch(NamedTuple):
    """Inputs, targets, sample weights if any, and a function that replaces the model's loss if any."""

    x: Array
    y: Array
    w: Array | None
    objective: Objective | None = None


@dataclass(frozen=True, eq=False)
class MixupLoss:
    """The objective of one minibatch under mixup."""

    coefficients: MixupCoefficients
    loss: Loss

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        return self.coefficients.loss(self.loss, z, y, w)


@dataclass(frozen=True, eq=False)
class DistillationLoss:
    """The objective of one minibatch, for which a teacher has computed the soft `targets`."""

    teacher: Teacher
    loss: Loss
    targets: Array

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        return self.teacher.loss(self.loss, self.targets, z, y, w)


class BatchHook:
    """Base class of the hooks of one worker. Their random draws do not depend on the number of workers."""

    def transform(self, batch: Minibatch, rows: Array, epoch: int) -> Minibatch:
        """Return the minibatch to train on, possibly modified in place. `rows` (N,) index the whole dataset."""
        return batch

    def extend_working_set(self, working: EmbeddingWorkingSet, epoch: int, step: int) -> EmbeddingWorkingSet:
        """Add the embedding rows that a sparse step uses although no input looks them up."""
        return working

    def extend_context(self, ctx: Ctx, epoch: int, step: int, working: EmbeddingWorkingSet | None) -> Ctx:
        """Return the layer context of a step. `working` is set if the step is sparse."""
        return ctx


def create_batch_hooks(fit_spec: FitSpec, rows: range) -> Iterator[BatchHook]:
    """Yield the hooks that a fit needs, in order, for a worker that reads these training rows of the dataset."""
    dropout = CategoryDropout(fit_spec.info, fit_spec.training.seed)
    has_later_inputs = get_statistics(fit_spec.info) is not None or find_ordering_time(fit_spec.info) is not None
    if dropout.is_active and (fit_spec.teacher is None or has_later_inputs):
        yield _HideCategories(dropout, is_redrawn=fit_spec.teacher is None)
    if fit_spec.training.mixup is not None:
        yield _Mixup(fit_spec, fit_spec.training.mixup)
    if fit_spec.teacher is not None:
        yield _Distill(fit_spec, fit_spec.teacher, rows)
    if fit_spec.model.net.sampled_table is not None:
        yield _SampleRows(fit_spec)
    if fit_spec.model.net.is_imported:
        yield _CountRows(fit_spec)


class _HideCategories(BatchHook):
    """Applies category dropout. A teacher's predictions are cached per row, so all its epochs hide the same values."""

    def __init__(self, dropout: CategoryDropout, is_redrawn: bool) -> None:
        self._dropout = dropout
        self._is_redrawn = is_redrawn

    def transform(self, batch: Minibatch, rows: Array, epoch: int) -> Minibatch:
        self._dropout.apply(batch.x, rows, epoch if self._is_redrawn else 0)
        return batch


class _Mixup(BatchHook):
    def __init__(self, fit_spec: FitSpec, alpha: float) -> None:
        self._fit_spec = fit_spec
        self._alpha = alpha

    def transform(self, batch: Minibatch, rows: Array, epoch: int) -> Minibatch:
        mixed = draw_mixup_coefficients(self._alpha, self._fit_spec.training.seed, epoch, rows)
        return batch._replace(x=mixed.mix_inputs(batch.x), objective=MixupLoss(mixed, self._fit_spec.model.loss))


class _Distill(BatchHook):
    """Applies the distillation loss. The teacher's predictions are cached, except for augmented rows and masks."""

    def __init__(self, fit_spec: FitSpec, teacher: Teacher, rows: range) -> None:
        self._fit_spec = fit_spec
        self._teacher = teacher
        self._rows = rows
        self._targets: Array | None = None  # (rows, ...), NaN until computed

    def transform(self, batch: Minibatch, rows: Array, epoch: int) -> Minibatch:
        are_large = len(self._fit_spec.info.target_shape) > 1  # such as the probabilities of every pixel
        if self._fit_spec.training.augment or are_large or not len(rows):
            targets = self._teacher.compute_soft_targets(batch.x)
        else:
            targets = self._look_up_targets(batch.x, rows - self._rows.start)
        return batch._replace(objective=DistillationLoss(self._teacher, self._fit_spec.model.loss, targets))

    def _look_up_targets(self, x: Array, positions: Array) -> Array:
        if self._targets is None:
            model = self._teacher.model
            shape = model.loss.infer_prediction_shape(model.out_shape)
            is_exact = model.loss.target == "values" or x.dtype.kind != "f"  # as for n-grams
            self._targets = np.full((len(self._rows), *shape), np.nan, np.float64 if is_exact else x.dtype)
        uncached = np.isnan(self._targets[positions]).reshape(len(positions), -1).any(axis=1)
        if uncached.any():
            self._targets[positions[uncached]] = self._teacher.compute_soft_targets(x[uncached])
        return np.asarray(self._targets[positions])


class _SampleRows(BatchHook):
    """Draws the rows of `Layer.sampled_table`, such as the negatives of a softmax. All workers draw the same."""

    def __init__(self, fit_spec: FitSpec) -> None:
        self._fit_spec = fit_spec

    def extend_working_set(self, working: EmbeddingWorkingSet, epoch: int, step: int) -> EmbeddingWorkingSet:
        return working.union_with_rows([self._draw(epoch, step).rows])  # such a network has only one table

    def extend_context(self, ctx: Ctx, epoch: int, step: int, working: EmbeddingWorkingSet | None) -> Ctx:
        sample = self._draw(epoch, step)
        if working is not None:
            sample = sample._replace(rows=np.searchsorted(working.rows, sample.rows))
        return ctx._replace(sample=sample)

    def _draw(self, epoch: int, step: int) -> RowSample:
        training = self._fit_spec.training
        rows = min(training.batch_size, self._fit_spec.info.train_rows)
        groups = math.ceil(rows / (training.microbatch_size or rows))
        rng = np.random.default_rng((training.seed, SAMPLED_ROWS, epoch, step))
        return self._fit_spec.model.net.sample_rows(rng, groups)


class _CountRows(BatchHook):
    """Batch hook that adds the global batch size and the step's row of `FitSpec.step_values` to the forward context."""

    def __init__(self, fit_spec: FitSpec) -> None:
        self._fit_spec = fit_spec

    def extend_context(self, ctx: Ctx, epoch: int, step: int, working: EmbeddingWorkingSet | None) -> Ctx:
        table = self._fit_spec.step_values
        values = None if table is None else table[min(epoch, len(table) - 1), min(step, table.shape[1] - 1)]
        return ctx._replace(step_rows=self._fit_spec.count_rows_in_step(step), step_values=values)
