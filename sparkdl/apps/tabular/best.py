"""The networks of effort = "best": cross-validating several variants, and selecting an ensemble from them.

Each variant is trained on each fold. Greedy selection with replacement (Caruana et al. 2004) then picks the variants
whose averaged out-of-fold predictions score best. Each pick adds at most one of its cross-validated networks to the
model. The rest are new networks of the picks, which train on all rows until their variant's median best epoch.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Callable, Sequence
from itertools import compress, product

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.tabular.folds import Rows
from sparkdl.apps.tabular.network_files import TrainedNetwork
from sparkdl.apps.tabular.networks import Job, NetworkTrainer, copy_epoch_selectors
from sparkdl.apps.tabular.variants import Variant
from sparkdl.data.shards.reader import take_rows
from sparkdl.fitting.run.finishing import FinishedLoop
from sparkdl.fitting.shards.sample import space_evenly
from sparkdl.train import MetricSet
from sparkdl.train.callbacks.monitor import get_metric_direction

log = logging.getLogger(__name__)

FOLDS = 4
MAX_OUTPUTS = 1 << 18  # of one network on its fold; further rows take no part in the selection


def train_best_networks(
    loop: FinishedLoop, trainer: NetworkTrainer, rows: Rows, variants: Sequence[Variant], count: int, rotates: bool
) -> list[TrainedNetwork]:
    """Cross-validate the hyperparameter `variants`, and return `count` networks trained with the best of them.

    A variant that diverges on any fold cannot be scored. If that holds for all, return the networks of all folds.
    Unless `rotates`, every fold is the fit's validation rows, and no network sees those.
    """
    pairs = product(variants, range(FOLDS))
    jobs = [Job(1 + i, variant, fold if rotates else 0) for i, (variant, fold) in enumerate(pairs)]
    trained = trainer.train(jobs)
    candidates = [trained[start : start + FOLDS] for start in range(0, len(jobs), FOLDS)]
    is_stable = [not any(network.has_diverged for network in networks) for networks in candidates]
    variants = list(compress(variants, is_stable))
    candidates = list(compress(candidates, is_stable))
    if not candidates:
        return trained
    measure = _build_scorer(loop, rows, candidates, rotates)
    picks = select_greedily(measure, len(variants), math.ceil(count / 2))
    for pick in sorted(set(picks)):
        log.info(
            "selected %d of %d times, as factors on the defaults: %s", picks.count(pick), len(picks), variants[pick]
        )
    # The picks take the folds in turn, so that the kept networks lack different rows.
    kept = dict.fromkeys((pick, i % FOLDS) for i, pick in enumerate(sorted(picks)))
    new_jobs = []
    for i in range(count - len(kept)):
        pick = picks[i % len(picks)]
        job = Job(1 + len(jobs) + i, variants[pick], 0)
        if rotates and loop.planned.schedule.monitored_metric is None:
            job = job._replace(fold=None, epochs=statistics.median(network.epoch for network in candidates[pick]))
        new_jobs.append(job)
    return [*(candidates[pick][fold] for pick, fold in kept), *trainer.train(new_jobs)]


def select_greedily(measure: Callable[[Sequence[int]], float], candidates: int, count: int) -> list[int]:
    """Pick `count` candidates with replacement, each time the one that gives the picks the lowest `measure`."""
    picks: list[int] = []
    for _ in range(count):
        losses = np.array([measure([*picks, candidate]) for candidate in range(candidates)])
        picks.append(int(np.where(np.isnan(losses), np.inf, losses).argmin()))
    return picks


def _build_scorer(
    loop: FinishedLoop, rows: Rows, candidates: Sequence[Sequence[TrainedNetwork]], rotates: bool
) -> Callable[[Sequence[int]], float]:
    """Return a function that scores an ensemble of variants by the metric that selects epochs. Lower is better."""
    model = loop.planned.model
    most = max(1, MAX_OUTPUTS // math.prod(model.out_shape))
    folds = [rows.split(fold if rotates else 0)[1] for fold in range(FOLDS)]
    folds = [take_rows(batch, space_evenly(len(batch[1]), most)) for batch in folds]
    outputs: list[list[Array]] = [
        [model.predict_raw(networks[fold].params, x) for networks in candidates] for fold, (x, _, _) in enumerate(folds)
    ]
    selectors = [each for each in copy_epoch_selectors(loop.callbacks) if each.monitor.startswith("val_")]
    monitor, mode = (selectors[-1].monitor, selectors[-1].mode) if selectors else ("val_loss", "auto")
    sign = -get_metric_direction(monitor, mode)
    needed_rows = 0 if monitor.removeprefix("val_") in loop.planned.metrics.names else sum(len(y) for _, y, _ in folds)

    def measure(picks: Sequence[int]) -> float:
        members, *rest = model.out_shape
        planned = loop.planned.metrics
        shape = (members * len(picks), *rest)
        metrics = MetricSet(model.loss, planned.metrics, shape, rows=needed_rows, positive=planned.positive)
        sums = metrics.create_accumulator()
        for by_variant, (_, y, w) in zip(outputs, folds, strict=True):
            z = np.stack([by_variant[pick] for pick in picks], axis=1)
            # The loss is a mean over the members, which gains nothing from an ensemble unless their outputs are merged.
            z = np.broadcast_to(z.mean(axis=(1, 2), keepdims=True), z.shape) if monitor == "val_loss" else z
            metrics.update(sums, z.reshape(len(y), -1, *rest), y, w)
        return sign * float(metrics.results(sums)[monitor.removeprefix("val_")])

    return measure
