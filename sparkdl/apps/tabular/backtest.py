"""Backtesting: estimating a tabular model's metrics on rows that are later than all of its training rows.

An additional network is trained with the model's hyperparameters on the earlier rows of a bounded sample, and is
evaluated on the later rows. Its feature encodings use only information from the earlier rows. The driver trains this
network. For a large table, it does so while the workers train the model.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.stopping import get_stop_request
from sparkdl._base.typing import Array
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model import TrainedModel
from sparkdl.apps.tabular.folds import Rows
from sparkdl.apps.tabular.networks import Job, Work, train_network
from sparkdl.apps.tabular.variants import Variant
from sparkdl.backends import Backend, Shards
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import COARSE_BINS, Feature
from sparkdl.columns.kinds.times import DAY, TimeFeatureEncoder
from sparkdl.columns.vocabulary import FIRST, UNSEEN
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.data import DataInfo
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.data.shards.shard import RawRowArrays
from sparkdl.data.stats.quantiles import compute_bin_edges
from sparkdl.data.stats.time_split import find_cutoff
from sparkdl.fitting.run.baseline import score_baseline
from sparkdl.fitting.run.finishing import FinishedLoop
from sparkdl.fitting.run.verdict import beats_baseline, select_scalars
from sparkdl.fitting.shards import sample
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.interrupt import INTERRUPTED, stop_on_interrupt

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


Fields = dict[str, Any]  # of a `Verdict`


class StartedBacktest(NamedTuple):
    """A backtest running in a driver thread. It assumes that the fit `planned` keeps its last epoch's weights."""

    planned: FitSpec
    signals: TrainState
    fields: Future[Fields]


@contextmanager
def start_backtest(
    planned: FitSpec, freeze: Sequence[str], shards: Shards, backend: Backend
) -> Iterator[StartedBacktest | None]:
    """Context manager that runs a backtest in a driver thread while a single network trains.

    Yield the `StartedBacktest`, or None if no backtest applies or its rows cannot be read.
    """
    try:
        rows = _read_sample(planned.info, shards, backend, 1) if _can_backtest(planned) else None
    except Exception as error:  # `add_later_metrics` tries again, and warns
        get_stop_request().abort_if_cancelled(error)
        get_stop_request().raise_if_aborted()
        rows = None
    if rows is None:
        yield None
        return
    signals = TrainState(np.zeros(0))
    with single_threaded_blas(), ThreadPoolExecutor(1, "sparkdl-backtest") as thread:
        try:
            backtest = inherit_kernels(_run_backtest)
            fields = thread.submit(backtest, planned, freeze, rows, planned.training.epochs, signals)
            yield StartedBacktest(planned, signals, fields)
        finally:
            signals.stop("the fit has ended")


def add_later_metrics(
    model: TrainedModel, first: TrainedModel, loop: FinishedLoop, networks: int, started: StartedBacktest | None = None
) -> TrainedModel:
    """Return the model with its metrics on later rows, if a time orders its rows. `first` is its first network."""
    planned = loop.planned
    if model.verdict is None or not _can_backtest(planned):
        return model
    epochs = (first.saved_epoch or math.inf) * planned.training.epochs / loop.fit_spec.training.epochs
    if started is not None and (started.planned is not planned or epochs != planned.training.epochs):
        started.signals.stop("the fit has kept another epoch")
        started = None
    signals = TrainState(np.zeros(0)) if started is None else started.signals
    try:
        with stop_on_interrupt(signals, cancels_jobs=True), single_threaded_blas():
            if started is not None:
                verdict = replace(model.verdict, **started.fields.result())
            elif (rows := _read_sample(planned.info, loop.shards, loop.backend, networks)) is None:
                verdict = model.verdict.declare_later(_find_time(planned.info)[0].column.name)
            else:
                verdict = replace(model.verdict, **_run_backtest(planned, loop.freeze, rows, epochs, signals))
    except Exception as error:
        get_stop_request().abort_if_cancelled(error)
        inform(log, "the model is trained, but was not tested on later rows: %s: %s", type(error).__name__, error)
        return model
    if signals.stop_reason is not None:
        return replace(model, stop_reason=INTERRUPTED)
    warnings = tuple(_list_warnings(verdict, first))
    for warning in warnings:
        inform(log, "%s", warning)
    return replace(model, verdict=replace(verdict, warnings=(*verdict.warnings, *warnings)))


def _can_backtest(planned: FitSpec) -> bool:
    is_small = planned.model.layout.size <= MAX_PARAMETERS and planned.info.max_batch_rows is None
    return is_small and planned.teacher is None and find_ordering_time(planned.info) is not None


def _find_time(info: DataInfo) -> tuple[TimeFeatureEncoder, slice]:
    found = find_ordering_time(info)
    assert found is not None
    return found


def _read_sample(info: DataInfo, shards: Shards, backend: Backend, networks: int) -> list[RawRowArrays] | None:
    """Read the rows of the backtest. Return None if the user has chosen validation rows after the training period."""
    if info.valid_rows and not info.spec.random_valid_fraction:
        x, _, _ = sample.read_weighted_rows(shards, backend, MIN_ROWS, split="valid")
        if x[:, _find_time(info)[1]][:, -2].mean() > 0.5:
            return None
    wanted = np.clip(WORK_SHARE * networks * info.train_rows, *SAMPLE_ROWS)
    return sample.read_stored_rows(shards, backend, int(min(wanted, SAMPLE_VALUES / math.prod(info.shape))))


@np.errstate(all="ignore")
def _run_backtest(
    planned: FitSpec, freeze: Sequence[str], stored: list[RawRowArrays], epochs: float, signals: TrainState
) -> Fields:
    """Train a network for `epochs` on the earlier of the `stored` rows, and evaluate it on the later rows.

    Return the results as fields of `Verdict`, or {} if there are too few rows or the training diverges or is stopped.
    """
    info = planned.info
    feature, at = _find_time(info)
    x, y, w = sample.encode_rows(stored, info)
    times = feature.estimate_times(x[:, at])
    values, counts = np.unique(times[np.isfinite(times) & (w > 0)], return_counts=True)
    cutoff = find_cutoff(values, counts, LATER_SHARE) if len(values) > 1 else math.inf
    earlier = np.flatnonzero(~(times > cutoff) & (w > 0))
    later = np.flatnonzero((times > cutoff) & (w > 0))
    if min(len(earlier), len(later)) < MIN_ROWS:
        return {}
    order = np.concatenate([earlier, later[np.argsort(times[later], kind="stable")]])
    x = x[order].astype(planned.training.dtype)
    task = _adapt_to_sample(planned, _forget_later_rows(info, x, len(earlier)), len(earlier))
    y = y[order].astype(x.dtype) if y.dtype.kind == "f" else y[order]
    rows = Rows((x, y, w[order] if task.info.spec.weight else None), len(earlier), get_statistics(info))
    network = train_network(Work(task, (), freeze, rows, signals), Job(JOB, Variant(), 0, epochs))
    if network.has_diverged or signals.stop_reason is not None:
        return {}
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
    return {
        "time_column": feature.column.name,
        "later_rows": len(later),
        "later_metrics": metrics,
        "later_baseline": baseline,
        "later_curve": tuple(curve),
    }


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
