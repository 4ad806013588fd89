"""What model averaging and gossip share: their derived settings, and the step of one replica of the model.

The constants were chosen on the validation rows of the data in `bench/local_steps.py`.
"""

from __future__ import annotations

import glob
import logging
import math
from dataclasses import replace
from fnmatch import fnmatchcase

from sparkdl._typing import Array
from sparkdl.data.rules import get_rules
from sparkdl.distributed.context import WorkerSteps
from sparkdl.optim import Muon
from sparkdl.optim.muon import Ranks
from sparkdl.optim.rule import Rule
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.weight_average import move_to_average

log = logging.getLogger(__name__)

EMBEDDINGS = "*/E"
MUON_VECTORS = 3  # the weights and two moments
MIN_PERIOD = 2
MAX_PERIOD = 8
# Replicas drift apart faster the fewer rows each has. With R replicas, a derived period is at most DRIFT / sqrt(R),
# and leaves at least ROUNDS * sqrt(R) rounds.
DRIFT = 16
ROUNDS = 28
COSTLY_PERIOD = 3  # times the derived one
MANY_REPLICAS = 16


def derive_period(task: FitSpec, replicas: int) -> int:
    """Return the number of local steps between two averages that costs little accuracy."""
    longest = min(DRIFT, task.total_steps / ROUNDS) / math.sqrt(replicas)
    return min(max(int(longest), MIN_PERIOD), MAX_PERIOD)


def needs_shared_optimizer_state(task: FitSpec) -> bool:
    """Return whether replicas should average their optimizer state by default, which triples the traffic.

    Muon normalizes its momentum, so the noise in a replica's own momentum would crowd out the signal.
    """
    return get_rules(task.info.spec).adapts_local_steps and isinstance(task.optimizer, Muon)


def adapt_to_replicas(task: FitSpec, replicas: int, members: Ranks | None = None) -> FitSpec:
    """Return the fit as one of several replicas runs it. `members` are the ranks that share the replica.

    Adam scales each replica's update of an embedding row to the same size. Most of that update is noise, so the mean of
    R updates is sqrt(R) times shorter than a synchronous one. The default optimizer's rate makes up for that.
    """
    optimizer = task.optimizer
    if task.has_default_optimizer and get_rules(task.info.spec).adapts_local_steps and isinstance(optimizer, Rule):
        tables = [s for s in task.model.layout.trainable_segments if fnmatchcase(s.name, EMBEDDINGS)]
        rates = {glob.escape(s.name): optimizer.get_lr_multiplier(s) * math.sqrt(replicas) for s in tables}
        rates |= {pattern: rate for pattern, rate in optimizer.rates.items() if pattern not in rates}
        task = replace(task, optimizer=replace(optimizer, rates=rates))
    return divide_orthogonalization(task, members)


def warn_of_drift(task: FitSpec, replicas: int, period: int, derived_period: int) -> None:
    """Warn if the replicas are known to drift so far apart that the model loses accuracy."""
    if replicas > 1 and period > COSTLY_PERIOD * derived_period:
        log.warning(
            "strategy.period = %d is likely to cost accuracy: %d replicas that take %s steps should exchange weights "
            "about every %d. Compare the validation loss with allreduce's, or leave the period unset.",
            period,
            replicas,
            f"{task.total_steps:,}",
            derived_period,
        )
    if replicas > MANY_REPLICAS:
        log.warning(
            "Local steps cost accuracy with more than %d replicas; got up to %d. Use fewer workers, allreduce, or "
            'model averaging with replicas = "hosts".',
            MANY_REPLICAS,
            replicas,
        )


class ReplicaSteps(WorkerSteps):
    """Base class of training steps in which ranks have weights of their own, and `parameters` returns their mean.

    After `parameters`, all ranks hold the same lag of the moving average.
    """

    def reports_skipped_updates(self) -> bool:
        return True

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()

    def _evaluate_moving_average(self, run: TrainState) -> Array:
        params = self.parameters().copy()
        move_to_average(run.opt_state, params, run.step, run.ema_decay)
        return self.reduce_metric_sums(self.context.worker.evaluate(params).metrics)
