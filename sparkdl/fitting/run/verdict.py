"""The end of a fit: comparing the saved model with a trivial baseline, and warning of results that mislead."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.stopping import get_stop_request
from sparkdl.api.inspection.uncertainty import MIN_ROWS
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.fitting.arguments.loss_groups import list_group_warnings
from sparkdl.fitting.run._leaks import find_leaks, list_leak_candidates
from sparkdl.fitting.run._predicted_labels import CHANCE_SCORE, check_predicted_labels
from sparkdl.fitting.run.baseline import choose_scoring_stride, predict_constant, score_baseline
from sparkdl.fitting.run.batch_norm import may_measure_statistics, remeasure_statistics
from sparkdl.fitting.run.quantiles import _evaluate_on_split
from sparkdl.fitting.shards.sample import Rows, collect_samples, count_scored_rows
from sparkdl.nn.transforms.running_statistics import iter_running_statistics
from sparkdl.tasks import Task
from sparkdl.tasks.network_task import split_baseline
from sparkdl.train import FitSpec, Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.callbacks.monitor import LOWER_IS_BETTER, get_metric_direction
from sparkdl.train.interrupt import INTERRUPTED

log = logging.getLogger(__name__)

# The best epoch of a useless model wins by chance. On n rows, it lowers a loss by a share of up to about 6 / n (a
# likelihood ratio of 20), and raises the accuracy or the AUC by up to about 1.5 / sqrt(n) (three standard errors).
CHANCE_LIKELIHOOD = 20
CHANCE_LOSS_ROWS = 6.0
LOSS_MARGINS = (0.001, 0.1)
INT8_MARGIN = 0.02  # int8 raised the loss of an untuned language model by 0.9 %, and that of the tuned one by 0.2 %
SCORES = ("accuracy", "auc")
MAX_NAMED_LEAKS = 5
MIN_COMPUTED_ROWS = 6  # the fewest with which a sign test reaches 95 %
STALE_LOSS_SHARE = 0.25  # of the baseline's loss
SETTLED_GAIN = 0.05  # of the same; a smaller gain points to overfitting instead of stale statistics


def add_verdict(
    trained: TrainedModel,
    fit_spec: FitSpec,
    callbacks: Sequence[Callback],
    shards: Shards,
    backend: Backend,
    *,
    is_changed: bool = False,
    divided: bool = True,
    compute: Callable[[], Verdict] | None = None,
) -> TrainedModel:
    """Compare the model with a baseline, log any warnings, and return the model with the result as its `verdict`.

    BatchNorm's statistics are measured again if they turn out to spoil the predictions.
    If the fit was interrupted or the comparison fails, return the model unchanged. `is_changed` is true if the
    parameters have changed since the last validation. `divided` is true if one worker may be unable to hold all
    parameters. `compute` replaces the default comparison with one that has several observations per row, such as the
    tokens of an answer, and so needs fewer rows.
    """
    if trained.stop_reason == INTERRUPTED:
        return trained
    group_warnings = tuple(list_group_warnings(fit_spec, trained.history))
    for warning in group_warnings:
        inform(log, "%s", warning)
    recorded = {} if is_changed else _find_recorded_metrics(trained, fit_spec, callbacks)
    request = get_stop_request()
    try:
        with np.errstate(all="ignore"):
            verdict = compute() if compute else _compute_verdict(trained, fit_spec, recorded, shards, backend, divided)
            if not compute and may_measure_statistics(trained, fit_spec) and _has_stale_statistics(trained, verdict):
                settled = remeasure_statistics(trained, shards, backend)
                other = _compute_verdict(settled, fit_spec, {}, shards, backend, divided)
                if other.metrics["loss"] < verdict.metrics["loss"] - SETTLED_GAIN * _get_baseline_loss(verdict):
                    trained, verdict = settled, other
    except Exception as e:
        request.abort_if_cancelled(e)
        inform(log, "the model is trained, but could not be compared with a baseline: %s: %s", type(e).__name__, e)
        return trained
    if verdict.split == "valid" and verdict.rows < (MIN_COMPUTED_ROWS if compute else MIN_ROWS):
        verdict = replace(verdict, beats_baseline=None, is_constant=False)
        verdict = replace(verdict, warnings=tuple(_list_warnings(verdict, trained.data.spec.label_name)))
    for warning in verdict.warnings:
        inform(log, "%s", warning)
    return replace(trained, verdict=replace(verdict, warnings=(*group_warnings, *verdict.warnings)))


def _find_recorded_metrics(trained: TrainedModel, fit_spec: FitSpec, callbacks: Sequence[Callback]) -> dict[str, Any]:
    """Return the saved model's metrics from the history, or {} if no epoch measured its predictions.

    The training metrics of an epoch never do: they average over changing weights, with dropout and batch statistics.
    """
    is_extended = trained.model.loss != fit_spec.model.loss or trained.model.out_shape != fit_spec.model.out_shape
    may_be_overwritten = any(not type(callback).end.__module__.startswith("sparkdl.") for callback in callbacks)
    if trained.saved_epoch is None or is_extended or may_be_overwritten or not fit_spec.info.valid_rows:
        return {}
    record = trained.saved_record
    return {name: record[f"val_{name}"] for name in fit_spec.evaluation_metrics.names if f"val_{name}" in record}


def _compute_verdict(
    trained: TrainedModel,
    fit_spec: FitSpec,
    recorded: Mapping[str, Any],
    shards: Shards,
    backend: Backend,
    divided: bool,
) -> Verdict:
    info = fit_spec.info
    split = "valid" if info.valid_rows else "train"
    rows = info.valid_rows or info.train_rows
    own = trained.bound_task
    if own.measures_baseline:
        recorded = own.select_valid_metrics(recorded)
        if not recorded:
            wanted = own.list_evaluation_metrics(trained.metrics, info)
            recorded = _evaluate_on_split(trained, wanted, fit_spec, shards, backend, split)

        def measure(metric: Metric) -> Any:
            return _evaluate_on_split(trained, (metric,), fit_spec, shards, backend, split)[metric.name]

        chance = own.measure_chance_gain(trained.model.loss, rows, measure)
        return _compare_with_measured_baseline(own, recorded, split, rows, chance)
    columns = own.count_leak_candidates(list_leak_candidates(info))
    metric_set = replace(fit_spec.metrics, loss=trained.model.loss, out_shape=trained.model.out_shape)
    if rows <= count_scored_rows(trained):  # a function is never computed on a sample
        metric_set = replace(metric_set, rows=rows)
    constants = None if divided else fit_spec.model.layout.constants
    samples = collect_samples(trained, shards, backend, columns, None if recorded else metric_set, constants)
    train = samples["train"]
    scored = samples[split]
    metrics = select_scalars(recorded if scored.sums is None else metric_set.results(scored.sums))
    stride = choose_scoring_stride(fit_spec, scored.labels)
    baseline = select_scalars(score_baseline(fit_spec, train.labels, Rows(*(part[::stride] for part in scored.labels))))
    primary = own.primary_metric.name
    sample_rows = math.ceil(scored.rows / stride)
    beats = beats_baseline(metrics, baseline, primary, sample_rows) if baseline else None
    held_out = scored.features if split == "valid" else None
    leaks = () if train.features is None else find_leaks(own, info, train.features, held_out)
    verdict = Verdict(split, rows, sample_rows, metrics, baseline, beats, leaks)
    if info.spec.valid_time is not None and split == "valid":
        verdict = verdict.declare_later(info.spec.valid_time)
    if baseline:
        prediction = predict_constant(fit_spec.model, info, train.labels.y, train.labels.w)
        verdict = replace(verdict, _prediction=tuple(prediction.ravel().tolist()))
    warnings = *_list_warnings(verdict, info.spec.label_name), *_check_batch_statistics(trained, verdict, fit_spec)
    return check_predicted_labels(replace(verdict, warnings=warnings), trained, shards, backend)


def _has_stale_statistics(trained: TrainedModel, verdict: Verdict) -> bool:
    """Return whether the loss with BatchNorm's running statistics is far worse than the loss during training."""
    running = trained.saved_record.get("loss", math.inf)
    is_worse = verdict.metrics.get("loss", -math.inf) > running + STALE_LOSS_SHARE * _get_baseline_loss(verdict)
    return is_worse and any(iter_running_statistics(trained.model.net, trained.model.in_shape))


def _get_baseline_loss(verdict: Verdict) -> float:
    return abs(verdict.baseline.get("loss", math.inf))


def _check_batch_statistics(trained: TrainedModel, verdict: Verdict, fit_spec: FitSpec) -> Iterator[str]:
    """Yield a warning if BatchNorm's running statistics do not fit the final weights, and may not be re-estimated."""
    is_kept = verdict.split == "train" and not may_measure_statistics(trained, fit_spec)
    if is_kept and _has_stale_statistics(trained, verdict):
        yield (
            f"the training loss is {verdict.metrics['loss']:.4g}, but was {trained.saved_record['loss']:.4g} in the "
            "last epoch, so BatchNorm's running statistics may not fit the final weights. Let the learning rate decay"
        )


def _compare_with_measured_baseline(
    task: Task, results: Mapping[str, Any], split: str, rows: int, chance: float
) -> Verdict:
    """Build the verdict of a task whose own metrics measure the baseline. A gain must exceed `chance`."""
    metrics, baseline = split_baseline(results)
    metrics = {name: value for name, value in metrics.items() if not math.isnan(value)}
    name = task.primary_metric.name
    beats = None
    warnings = []
    if name in baseline and (metrics[name] or baseline[name]):  # an undefined ratio is reported as 0
        beats = get_metric_direction(name) * (metrics[name] - baseline[name]) > chance
    if beats is False:
        noise = f", and chance explains a gain of {chance:.2g}" if chance else ""
        warnings.append(
            f"the model is no better than the {task.baseline_name} baseline: its {name} is {metrics[name]:.4g} against "
            f"{baseline[name]:.4g}{noise}. Add more or longer histories, or change training.epochs or optimizer.lr"
        )
    verdict = Verdict(split, rows, rows, metrics, baseline, beats, (), tuple(warnings))
    return replace(verdict, baseline_name=task.baseline_name, unit=task.evaluation_unit, units=task.count_units(rows))


def select_scalars(results: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics that are single numbers."""
    return {name: float(value) for name, value in results.items() if isinstance(value, int | float)}


def beats_baseline(metrics: Mapping[str, float], baseline: Mapping[str, float], primary: str, rows: int) -> bool:
    """Return whether the loss, the task's primary metric, the accuracy or the AUC is better by more than chance.

    One suffices: an overconfident classifier has a poor loss, and one of a rare class the baseline's accuracy.
    """
    names = metrics.keys() & baseline.keys()
    losses = [name for name in names & {"loss", primary} if name.startswith(LOWER_IS_BETTER)]
    margin = float(np.clip(CHANCE_LOSS_ROWS / rows, *LOSS_MARGINS))
    if any(metrics[name] < baseline[name] - margin * abs(baseline[name]) for name in losses):
        return True
    return any(metrics[name] > baseline[name] + CHANCE_SCORE / rows**0.5 for name in names & {*SCORES})


def allow_for_selection(trained: TrainedModel, trials: int) -> TrainedModel:
    """Return a search's best model with its verdict corrected for selection bias among `trials` models."""
    verdict = trained.verdict
    if verdict is None or verdict.split != "valid":
        return trained
    verdict = replace(verdict, trials=trials)
    if verdict.beats_baseline and verdict._prediction:
        # The chance gain in likelihood is `trials` times as high, which equals that of fewer rows.
        rows = math.ceil(verdict.sample_rows / math.log(CHANCE_LIKELIHOOD * trials, CHANCE_LIKELIHOOD))
        beats = beats_baseline(verdict.metrics, verdict.baseline, trained.bound_task.primary_metric.name, rows)
        verdict = replace(verdict, beats_baseline=beats)
    return replace(trained, verdict=verdict)


def _list_warnings(verdict: Verdict, label: str) -> Iterator[str]:
    if verdict.beats_baseline is False:
        loss = verdict.metrics["loss"]
        baseline = verdict.baseline["loss"]
        chance = f", a difference that chance explains on {verdict.sample_rows:,} rows" if loss < baseline else ""
        yield (
            f"the model is no better than a baseline that ignores the features: its "
            f"{'validation' if verdict.split == 'valid' else 'training'} loss is {loss:.4g} against {baseline:.4g}"
            f"{chance}. Check that the features can predict {label!r}, add rows, or change training.epochs or "
            "optimizer.lr"
        )
    for name in verdict.leaks[:MAX_NAMED_LEAKS]:
        yield (
            f"column {name!r} alone nearly determines the label {label!r} on held-out rows, which suggests a leak. If "
            "it is derived from the label or unknown at prediction time, remove it from data.features, or pass it to "
            "--exclude or fit(exclude=...)"
        )


def add_warnings(trained: TrainedModel, warnings: Sequence[str]) -> TrainedModel:
    """Log the warnings, and return the model with the warnings added to its verdict."""
    for warning in warnings:
        inform(log, "%s", warning)
    verdict = trained.verdict and replace(trained.verdict, warnings=(*trained.verdict.warnings, *warnings))
    return replace(trained, verdict=verdict)
