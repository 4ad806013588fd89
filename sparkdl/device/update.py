"""`apply_update` on a device. The host reads its statistics later, after a group of steps."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from sparkdl.device.graphs import GraphCache, Outcome, PackedValues
from sparkdl.device.optimizers import DeviceOptimizer, separate_rates
from sparkdl.device.passes import to_numpy
from sparkdl.device.state import DeviceState
from sparkdl.optim import Optimizer
from sparkdl.train.config import FitSpec
from sparkdl.train.state import TrainState
from sparkdl.train.update import get_optimizer_at, learning_rate
from sparkdl.train.weight_average import LAG, compute_decays

MAX_GROUPED_STEPS = 64


class UpdateRecord(NamedTuple):
    """The totals of one step over all ranks, its gradient norm, and its learning rate."""

    loss: float
    weight: float
    rows: float
    stop_requests: float
    grad_norm: float
    lr: float


class DeviceUpdate:
    """Applies the sums of a `StepVector` to a `DeviceState`, in place."""

    def __init__(self, fit_spec: FitSpec, state: DeviceState, sums: Tensor, *, is_bfloat16: bool) -> None:
        self._fit_spec = fit_spec
        self._state = state
        self._sums = sums
        self._graphs = GraphCache(sums.device)
        segments = fit_spec.model.layout.trainable_segments
        create = functools.partial(DeviceOptimizer, segments=segments, like=sums, is_bfloat16=is_bfloat16)
        self._get_optimizer = functools.lru_cache(1)(create)
        self._optimizer: Optimizer | None = None
        self._records = sums.new_zeros((MAX_GROUPED_STEPS, len(UpdateRecord._fields)), dtype=torch.float64)
        self._count = 0
        self._has_failed = sums.new_zeros((), dtype=torch.bool)  # so that no later step of the group applies
        tables = {name for table in getattr(fit_spec.sparse_embeddings, "tables", ()) for name in table.names}
        optional = fit_spec.model.net.optional_params if fit_spec.info.spec.reading.skips_unused_parameters else ()
        # The parameters that keep their values without a gradient, with the number of rows that do so separately.
        self._lazy = [(s, s.shape[0] if s.name in tables else 1) for s in segments if s.name in {*tables, *optional}]

    def apply(self, run: TrainState) -> None:
        """Queue the update, and advance the step counter."""
        fit_spec = self._fit_spec
        optimizer, multipliers = separate_rates(get_optimizer_at(fit_spec, run.step, run.schedule_state))
        if optimizer is not self._optimizer and optimizer != self._optimizer:  # a schedule may change its momentum
            self._optimizer = optimizer
            self._graphs.clear()
        lr = learning_rate(fit_spec, run)
        decay = float(compute_decays(np.array(run.step + 1), fit_spec.training.ema_decay or 0.0))
        scalars = np.array([self._count, decay, lr, *(lr * multiplier for multiplier in multipliers)])
        self._graphs.run(None, self._update, PackedValues.pack([(scalars,)], self._sums.device))
        self._count += 1
        run.step += 1

    def read_records(self) -> list[UpdateRecord]:
        """Wait for the queued updates, and return their records."""
        count, self._count = self._count, 0
        return [UpdateRecord(*row) for row in to_numpy(self._records[:count]).tolist()]

    def _update(self, values: list[tuple[Any, ...]]) -> Outcome:
        ((scalars,),) = values
        training = self._fit_spec.training
        params, slots = self._state.params, self._state.slots
        trainable = self._fit_spec.model.layout.num_trainable
        grad, buffer_sums, totals = self._sums.split([trainable, len(params) - trainable, 4])
        loss, weight, rows, _ = totals
        divisor = self._compute_divisor(weight, rows)
        grad /= torch.where(divisor > 0, divisor, 1.0)
        norm = _compute_norm(grad)
        is_finite = (loss + norm * 0).isfinite()
        if training.on_nonfinite == "error":
            self._has_failed |= ~is_finite & (divisor > 0)
        accepted = is_finite & (divisor > 0) & ~self._has_failed
        if training.clip.value is not None:
            grad.clamp_(-training.clip.value, training.clip.value)
        if training.clip.norm is not None:
            grad *= (training.clip.norm / (norm if training.clip.value is None else _compute_norm(grad))).clamp(max=1)
        lag = slots.get(LAG) if training.ema_decay else None
        if lag is not None:
            lag += params
        optimizer = self._get_optimizer(self._optimizer)
        with self._keep_unused(grad):
            optimizer.step(params, grad, slots, scalars[3:], accepted)
        if len(buffer_sums):
            params[trainable:] = torch.where(accepted, buffer_sums / rows, params[trainable:])
        if lag is not None:
            lag.sub_(params).mul_(scalars[1])
        record = torch.cat([totals.double(), norm.double()[None], scalars[2:3]])
        self._records.index_copy_(0, scalars[:1].long(), record[None])
        return Outcome(None, optimizer.is_capturable)

    def _compute_divisor(self, weight: Tensor, rows: Tensor) -> Tensor:
        divisor = self._fit_spec.divisor
        if divisor.minibatches:
            return (rows > 0).to(rows.dtype) * divisor.minibatches
        return weight if divisor.row_weight is None else rows * divisor.row_weight

    @contextmanager
    def _keep_unused(self, grad: Tensor) -> Iterator[None]:
        """Undo the block's changes to optional parameters, and to rows of sparse embeddings, without a gradient."""
        vectors = [self._state.params, *(slot for name, slot in self._state.slots.items() if name not in ("t", LAG))]
        kept = []
        for segment, rows in self._lazy:
            is_used = grad[segment.start : segment.stop].view(rows, -1).any(1, keepdim=True)
            if rows > 1:
                is_used[:1].fill_(True)  # a sparse step always includes the row of missing values
            views = (vector[segment.start : segment.stop].view(rows, -1) for vector in vectors)
            kept += [(is_used, view, view.clone()) for view in views]
        yield
        for is_used, view, values in kept:
            torch.where(is_used, view, values, out=view)


def _compute_norm(grad: Tensor) -> Tensor:
    """Return the Euclidean norm. A CPU adds in sequence, and needs float64 for that."""
    return torch.linalg.vector_norm(grad, dtype=None if grad.is_cuda else torch.float64)
