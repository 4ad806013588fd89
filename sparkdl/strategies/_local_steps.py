"""Shared code of model averaging and gossip: applying their policy, and the local step of one model replica.

Their quantizers keep no state, so a message may cover any embedding rows. Model averaging updates the moving average of
the weights once per round. In gossip, each rank tracks its own, and their mean is that of the mean model.
"""

from __future__ import annotations

import glob
import logging
from collections.abc import Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.distributed.context import WorkerContext, split_rank_state
from sparkdl.distributed.reduce.reduction import MEMORY
from sparkdl.optim import Adam, AdamW, Muon
from sparkdl.optim.muon import Ranks
from sparkdl.strategies._core_steps import ReducerSteps
from sparkdl.strategies.replica_batches import grow_batches
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, PartialResult, StepStats, StepVector, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.local_steps import EXACT_BITS, is_algorithm_specified
from sparkdl.train.resident import can_stay_on_device, open_resident_steps
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.weight_average import move_to_average

if TYPE_CHECKING:
    from sparkdl.device.steps import ResidentSteps

log = logging.getLogger(__name__)

EMBEDDINGS = "*/E"
SHARED_WEIGHTS = "shared"  # in the strategy state of model averaging: the weights after the last round
MOMENTS = 2  # vectors of optimizer state
STATE_BITS = 16  # in a quantized exchange. A second moment needs an exponent, or small values would become 0
COSTLY_PERIOD = 3  # times the derived one
MANY_REPLICAS = 16  # the most that the rules were measured with


def derive_period(fit_spec: FitSpec, replicas: int) -> int:
    """Return the number of local steps between two averages that costs little accuracy."""
    return fit_spec.local_steps.derive_period(fit_spec.total_steps, replicas)


def needs_shared_optimizer_state(fit_spec: FitSpec, replicas: int) -> bool:
    """Return whether replicas should average their optimizer state by default."""
    return fit_spec.local_steps.needs_shared_state(
        replicas,
        fit_spec.training.batch_size * fit_spec.training.accumulate,
        is_muon=isinstance(fit_spec.optimizer, Muon),
        is_default_optimizer=fit_spec.has_default_optimizer,
        is_sparse=fit_spec.sparse_embeddings is not None,
    )


def may_quantize(fit_spec: FitSpec, replicas: int, period: int | None) -> bool:
    """Return whether exchanges are quantized by default. `period` is the strategy's, which may be omitted."""
    is_specified = is_algorithm_specified(period, fit_spec.has_default_optimizer)
    return replicas > 1 and fit_spec.training.dtype == "float32" and not is_specified


def count_vectors(bits: int, shares_state: bool) -> float:
    """Return the size of an exchange, in uncompressed copies of the weights."""
    state_bits = max(bits, STATE_BITS) if shares_state else 0
    return (bits + MOMENTS * state_bits) / EXACT_BITS


def estimate_default_averaging(fit_spec: FitSpec, replicas: int) -> tuple[float, float]:
    """Return the traffic and the computation of model averaging with its defaults, relative to a synchronous fit's."""
    grown = grow_batches(fit_spec, replicas) if fit_spec.has_default_optimizer else fit_spec
    policy = grown.local_steps
    bits = policy.derive_bits(fit_spec.has_default_optimizer) if fit_spec.training.dtype == "float32" else EXACT_BITS
    per_step = count_vectors(bits, needs_shared_optimizer_state(grown, replicas)) / derive_period(grown, replicas)
    return per_step * grown.total_steps / fit_spec.total_steps, policy.epoch_factor


def adapt_to_replicas(fit_spec: FitSpec, replicas: int, members: Ranks | None = None) -> FitSpec:
    """Return the fit as one of several replicas runs it. `members` are the ranks that share the replica.

    The default optimizer gets higher rates. Muon's dense layers take a higher rate only with a larger batch
    (`grow_batches`), so here only its embeddings get one.
    """
    optimizer = fit_spec.optimizer
    if not (fit_spec.has_default_optimizer and fit_spec.local_steps.derives_options):
        return divide_orthogonalization(fit_spec, members)
    factor = fit_spec.local_steps.derive_rate_factor(replicas)
    if isinstance(optimizer, Muon):
        tables = [s for s in fit_spec.model.layout.trainable_segments if fnmatchcase(s.name, EMBEDDINGS)]
        rates = {glob.escape(s.name): optimizer.get_lr_multiplier(s) * factor for s in tables}
        rates |= {pattern: rate for pattern, rate in optimizer.rates.items() if pattern not in rates}
        optimizer = replace(optimizer, rates=rates)
    elif isinstance(optimizer, Adam | AdamW):
        rates = {pattern: rate * factor for pattern, rate in optimizer.rates.items()}
        rates.setdefault("*", factor)
        decay = optimizer.weight_decay / factor if optimizer.decoupled else optimizer.weight_decay  # the same per step
        optimizer = replace(optimizer, rates=rates, weight_decay=decay)
    return divide_orthogonalization(replace(fit_spec, optimizer=optimizer), members)


def keep_stored_embedding_updates(fit_spec: FitSpec) -> FitSpec:
    """Return the fit with the embedding updates that its policy has in gossip and through the driver."""
    if fit_spec.training.embedding_updates != "auto":
        return fit_spec
    return replace(
        fit_spec, training=replace(fit_spec.training, embedding_updates=fit_spec.local_steps.embedding_updates)
    )


def describe_replicas(traits: StrategyTraits) -> StrategyTraits:
    """Return `traits` adjusted for a strategy whose workers train separate model replicas and rarely synchronize."""
    return traits._replace(is_resizable=True, has_local_updates=True, exchange="rare", state="replicated")


def drop_replicas(run: TrainState) -> None:
    """Forget the ranks' own weights, in place. Peers that resume after the driver has trained would restore them."""
    _, run.strategy_state = split_rank_state(run.strategy_state)
    run.strategy_state.pop(SHARED_WEIGHTS, None)


def warn_of_drift(fit_spec: FitSpec, replicas: int, period: int, derived_period: int) -> None:
    """Warn if the replicas are known to drift so far apart that the model loses accuracy."""
    if replicas > 1 and period > COSTLY_PERIOD * derived_period:
        question(
            log,
            "strategy.period = %d is likely to cost accuracy: %d replicas that take %s steps should exchange weights "
            "about every %d. Compare the validation loss with allreduce's, or leave the period unset.",
            period,
            replicas,
            f"{fit_spec.total_steps:,}",
            derived_period,
        )
    if replicas > MANY_REPLICAS:
        question(
            log,
            "Local steps cost accuracy with more than %d replicas; this fit has %d. Use allreduce, or model averaging "
            "with several workers per host, which then share a replica.",
            MANY_REPLICAS,
            replicas,
        )


class ReplicaSteps(ReducerSteps):
    """Base class of training steps in which ranks have weights of their own, and `parameters` returns their mean.

    After `parameters`, all ranks hold the same lag of the moving average.
    """

    def __init__(self, context: WorkerContext, algorithm: str = "auto") -> None:
        super().__init__(context, algorithm)
        self._sums = StepVector.empty(context.task.model.layout, context.run.params.dtype)
        self._resident: ResidentSteps | None = None

    def _move_to_device(self, fit_spec: FitSpec) -> None:
        """Keep the replica on the device between exchanges, unless those cover only some embedding rows."""
        if fit_spec.sparse_embeddings is None and can_stay_on_device(fit_spec):
            self._resident = open_resident_steps(fit_spec, self.context.run, self.context.worker)

    def _update_on_device(self, resident: ResidentSteps, _: None = None) -> StepStats:
        """Apply the gradient that the device holds, after summing it over the ranks of the replica."""
        resident.sum_gradients()
        resident.update()
        result = resident.finish()
        self._part = PartialResult(np.zeros(0), result.metrics, resident.waited_s)
        return result.sums

    def close(self, error: BaseException | None = None) -> None:
        if self._resident is not None:
            self._resident.close(error)

    def reports_skipped_updates(self) -> bool:
        return True

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()

    def gather_strategy_state(self, rows: EmbeddingRowSelection | None = None) -> Mapping[str, Any]:
        """Gather the replicas only for a checkpoint, because they are large. A restart can use their mean."""
        has_residuals = any(name.startswith(MEMORY) for name in self.per_rank_state())  # a restart must not lose these
        if self.context.writes_checkpoints or has_residuals:
            return super().gather_strategy_state(rows)
        return {name: value for name, value in self.context.run.strategy_state.items() if name != SHARED_WEIGHTS}

    def _evaluate_moving_average(self, run: TrainState) -> Array:
        params = self.parameters().copy()
        move_to_average(run.opt_state, params, run.step, run.ema_decay)
        return self.reduce_metric_sums(self.context.worker.evaluate(params).metrics)
