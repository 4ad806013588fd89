"""Estimating a table model's metrics on rows that are later than all of its training rows.

One more network trains as the first did, on the earlier part of a bounded sample. Its encodings are reduced to what
those rows show, and it is scored on the rest.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from sparkdl._stopping import get_stop_request
from sparkdl._typing import Array
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model import TrainedModel
from sparkdl.api.training import sample
from sparkdl.api.training.baseline import score_baseline
from sparkdl.api.training.finishing import FinishedLoop
from sparkdl.api.training.verdict import beats_baseline, select_scalars
from sparkdl.apps.tabular.folds import Rows
from sparkdl.apps.tabular.networks import Job, Work, train_network
from sparkdl.apps.tabular.variants import Variant
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data import DataInfo, TableEncoder
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.data.stats.quantiles import compute_bin_edges
from sparkdl.data.stats.time_split import find_cutoff
from sparkdl.data.tabular.kinds.base import COARSE_BINS, Feature
from sparkdl.data.tabular.kinds.times import DAY, TimeFeatureEncoder
from sparkdl.data.tabular.vocabulary import FIRST, UNSEEN
from sparkdl.tasks.registry import get_task
from sparkdl.train import INTERRUPTED, FitSpec, TrainState
from sparkdl.train.interrupt import stop_on_interrupt

log = logging.getLogger(__name__)

LATER_SHARE = 0.15
WORK_SHARE = 0.25  # of the rows that the model's networks train on
SAMPLE_ROWS = (5_000, 200_000)
SAMPLE_VALUES = 1 << 24
MAX_PARAMETERS = 20_000_000  # the driver trains the network
MIN_BATCH = 256
MIN_ROWS = 50  # on each side of the cutoff
SLICES = 10  # of the loss over time
MUCH_WORSE = 1.5
JOB = 1000  # the number that seeds the network


def add_later_metrics(model: TrainedModel, first: TrainedModel, loop: FinishedLoop, networks: int) -> TrainedModel:
    """Return the model with its metrics on later rows, if a time orders its rows. `first` is its first network."""
    planned = loop.planned
    is_small = planned.model.layout.size <= MAX_PARAMETERS
    if model.verdict is None or find_ordering_time(first.data) is None or planned.teacher is not None or not is_small:
        return model
    signals = TrainState(np.zeros(0))
    try:
        with stop_on_interrupt(signals, cancels_jobs=True), single_threaded_blas(), np.errstate(all="ignore"):
            verdict = _run_backtest(model.verdict, first, loop, networks, signals)
    except Exception as error:
        get_stop_request().abort_if_cancelled(error)
        log.warning("the model is trained, but was not tested on later rows: %s: %s", type(error).__name__, error)
        return model
    if signals.stop_reason is not None:
        return replace(model, stop_reason=INTERRUPTED)
    warnings = tuple(_list_warnings(verdict, first))
    for warning in warnings:
        log.warning("%s", warning)
    return replace(model, verdict=replace(verdict, warnings=(*verdict.warnings, *warnings)))


def _run_backtest(
    verdict: Verdict, first: TrainedModel, loop: FinishedLoop, networks: int, signals: TrainState
) -> Verdict:
    info = loop.planned.info
    feature, at = find_ordering_time(info) or (None, slice(0))
    assert feature is not None
    if info.valid_rows and _are_validation_rows_later(loop, at):
        return verdict.declare_later(feature.column.name)
    wanted = np.clip(WORK_SHARE * networks * info.train_rows, *SAMPLE_ROWS)
    count = int(min(wanted, SAMPLE_VALUES / math.prod(info.shape)))
    x, y, w = sample.read_weighted_rows(loop.shards, loop.backend, count)
    times = feature.estimate_times(x[:, at])
    values, counts = np.unique(times[np.isfinite(times) & (w > 0)], return_counts=True)
    cutoff = find_cutoff(values, counts, LATER_SHARE) if len(values) > 1 else math.inf
    earlier = np.flatnonzero(~(times > cutoff) & (w > 0))
    later = np.flatnonzero((times > cutoff) & (w > 0))
    if min(len(earlier), len(later)) < MIN_ROWS:
        return verdict
    order = np.concatenate([earlier, later[np.argsort(times[later], kind="stable")]])
    x = x[order].astype(loop.planned.training.dtype)
    task = _adapt_to_sample(loop.planned, _forget_later_rows(info, x, len(earlier)), len(earlier))
    y = y[order].astype(x.dtype) if y.dtype.kind == "f" else y[order]
    rows = Rows((x, y, w[order] if task.info.spec.weight else None), len(earlier), get_statistics(info))
    epochs = (first.saved_epoch or math.inf) * task.training.epochs / loop.fit_spec.training.epochs
    network = train_network(Work(task, (), loop.freeze, rows, signals), Job(JOB, Variant(), 0, epochs))
    if network.has_diverged or signals.stop_reason is not None:
        return verdict
    past, future = (sample.Rows(x, y, np.ones(len(y)) if w is None else w) for x, y, w in rows.split(0))
    outputs = task.model.predict_raw(network.params, future.x)

    def score(part: slice) -> tuple[dict[str, float], dict[str, float]]:
        scored = sample.Rows(*(values[part] for values in future))
        sums = task.metrics.create_accumulator()
        task.metrics.update(sums, outputs[part], scored.y, scored.w)
        return select_scalars(task.metrics.results(sums)), select_scalars(score_baseline(task, past, scored))

    days = (times[order][len(earlier) :] - cutoff) / DAY
    curve = []
    for part in _slice_by_time(days):
        own, constant = score(part)
        curve.append((float(days[part].mean()), own["loss"], constant.get("loss", math.nan)))
    metrics, baseline = score(slice(None))
    return replace(
        verdict,
        time_column=feature.column.name,
        later_rows=len(later),
        later_metrics=metrics,
        later_baseline=baseline,
        later_curve=tuple(curve),
    )


def _are_validation_rows_later(loop: FinishedLoop, at: slice) -> bool:
    """Return whether the user has chosen validation rows after the training period. `at` holds the marked time."""
    if loop.planned.info.spec.random_valid_fraction:
        return False
    x, _, _ = sample.read_weighted_rows(loop.shards, loop.backend, MIN_ROWS, split="valid")
    return bool(x[:, at][:, -2].mean() > 0.5)


def _slice_by_time(days: Array) -> list[slice]:
    """Divide ascending times into up to SLICES runs of similar length. Equal times stay together."""
    starts = np.unique(np.searchsorted(days, days[sample.space_evenly(len(days), SLICES) - len(days) // (2 * SLICES)]))
    return [slice(start, stop) for start, stop in zip(starts, [*starts[1:], len(days)], strict=True)]


def _forget_later_rows(info: DataInfo, x: Array, earlier: int) -> DataInfo:
    """Encode the rows x (N, width) as an encoder of the first `earlier` ones would, in place. Return that encoding."""
    encoder = info.preprocess
    assert isinstance(encoder, TableEncoder)
    refitted = dict[Feature, Feature]()
    for feature, at in encoder.iter_slices():
        values = x[:, at]
        if isinstance(feature, TimeFeatureEncoder) and feature.knots:
            times = feature.estimate_times(values)
            is_known = np.isfinite(times)
            if is_known[:earlier].any():
                knots = compute_bin_edges(times[:earlier][is_known[:earlier]], COARSE_BINS)
                shortened = replace(feature, knots=tuple(knots.tolist()), end=float(knots[-1]))
                values[is_known, -1] = np.interp(times[is_known], knots, shortened.trend_values_at_quantiles)
                if feature.marks_later:
                    values[is_known, -2] = times[is_known] > shortened.end
                refitted[feature] = shortened
        elif feature.index_vocabulary is not None:
            values[(values >= FIRST) & ~np.isin(values, values[:earlier])] = UNSEEN
    features = tuple(refitted.get(feature, feature) for feature in encoder.features)
    return replace(info, preprocess=replace(encoder, features=features))


def _adapt_to_sample(planned: FitSpec, info: DataInfo, rows: int) -> FitSpec:
    """Return the fit for fewer rows. A large batch shrinks with the root of their share, to leave enough updates."""
    training = planned.training
    shrunk = round(training.batch_size * math.sqrt(rows / info.train_rows))
    batch_size = min(training.batch_size, max(shrunk, MIN_BATCH))
    # An epoch covers the same share of the rows.
    covered = min(planned.steps_per_epoch * training.batch_size / info.train_rows, 1 / training.accumulate)
    steps = max(1, int(covered * rows / batch_size))
    training = replace(training, batch_size=batch_size, steps_per_epoch=steps, validate_every=training.epochs)
    return replace(planned, training=training, info=replace(info, train_counts=(rows,)))


def _list_warnings(verdict: Verdict, first: TrainedModel) -> Iterator[str]:
    """Yield a warning if the loss on later rows is much higher, or if the model loses its lead over the baseline."""
    if not verdict.later_curve:
        return
    loss = verdict.metrics["loss"]
    later = verdict.later_metrics["loss"]
    primary = get_task(first.data, first.model.loss).primary_metric.name
    is_useless = bool(verdict.beats_baseline) and not beats_baseline(
        verdict.later_metrics, verdict.later_baseline, primary, verdict.later_rows
    )
    if is_useless or later > MUCH_WORSE * loss > 0:
        finding = f", and no better than the baseline's {verdict.later_baseline['loss']:.4g}" if is_useless else ""
        spec = first.data.spec
        is_chosen = spec.valid_time or (first.data.valid_rows and not spec.valid_fraction)
        remedy = "choose later validation rows" if is_chosen else f"set data.valid_time = {verdict.time_column!r}"
        yield (
            f"on later rows by {verdict.time_column!r}, the loss is about {later:.4g} instead of {loss:.4g}{finding}. "
            f"If the model will score the future, expect that loss, and {remedy}"
        )
