"""Distributed evaluation: reduce each shard of labelled data to a vector of sums, then add the vectors."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.device_jobs import bind_to_job
from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer, log_unseen_categories
from sparkdl.api.inference.small_files import find_row_limit
from sparkdl.api.sources import check_scored_rows, materialize_shards
from sparkdl.backends.base import BroadcastRef
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.text.encoders import is_finished
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.config.load import convert_argument_to_config
from sparkdl.data import DataInfo, Placement, ShardHandle, ShardReader
from sparkdl.errors import DataError, InvalidRowError
from sparkdl.nn.table_scoring import MAX_ROWS, TableScorer
from sparkdl.read.source.opening import open_source
from sparkdl.strategies.copies import has_clusters
from sparkdl.strategies.tree_aggregate import choose_tree_depth
from sparkdl.train import Metric, MetricSet, PartialResult
from sparkdl.train.metrics import Precision, Recall
from sparkdl.train.metrics.function import MAX_VALUES, bind_functions, list_metrics
from sparkdl.train.metrics.metric_set import UnseenClasses

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Dataset


log = logging.getLogger(__name__)

MAX_UNSEEN_CLASSES = 1000  # that are told apart in a macro average or a confusion matrix
DECISION_METRICS = (Precision(), Recall())  # that a threshold adds to the metrics of a model

Batches = Iterator[tuple[Array, Array, Array | None]]  # encoded features, targets, weights
ShardReducer = Callable[[Scorer, int, Batches], Array]  # (scorer, shard index, batches) -> float64 sums


def evaluate(scorer: Scorer, data: Dataset, metrics: tuple[Metric, ...], workers: int) -> dict[str, Any]:
    """Compute the loss and metrics on labelled data. See `TrainedModel.evaluate`."""
    targets = tuple(map(str, scorer.targets)) if len(scorer.targets) > 1 else ()
    metrics = bind_functions(metrics, scorer.data.classes)
    classes = len(scorer.data.classes)
    metric_set = MetricSet(scorer.model.loss, metrics, scorer.model.out_shape, targets=targets)
    metric_set = replace(metric_set, threshold=scorer.data.threshold, positive=scorer.data.positive)
    size = metric_set.accumulator_size + MAX_VALUES * len(metric_set.function_metrics)
    reducer = functools.partial(sum_metrics, metric_set, classes)
    sums, unseen_rows, info = sum_over_data_shards(scorer, data, reducer, size, workers)
    metric_set = _adapt_to_rows(metric_set, classes, info)
    for warning in metric_set.list_warnings(scorer.data.evaluation_spec.weight is not None):
        question(log, "%s", warning)
    results = scorer.bound_task.drop_undefined_metrics(metric_set.results(sums))
    return results | ({"unseen_label_rows": unseen_rows} if unseen_rows else {})


def convert_metrics(scorer: Scorer, metrics: Any) -> tuple[Metric, ...]:
    """Convert the `metrics` argument of `TrainedModel.evaluate` to the objects that suit the model's task."""
    converted = [convert_argument_to_config(Metric, metric, "metrics") for metric in list_metrics(metrics)]
    return tuple(map(scorer.bound_task.adapt_metric, converted))


def add_missing_metrics(metrics: tuple[Metric, ...], *others: Metric) -> tuple[Metric, ...]:
    """Return `metrics` followed by each of `others` whose name is not already among them."""
    return (*metrics, *(other for other in others if all(other.name != metric.name for metric in metrics)))


def sum_over_data_shards(
    scorer: Scorer, data: Dataset, reducer: ShardReducer, max_size: int, workers: int = 0
) -> tuple[Array, int, DataInfo]:
    """Split labelled data into shards, compute a vector of sums from each with `reducer`, and add the vectors.

    The reducer receives the rows in a pseudo-random order, in which duplicate rows are adjacent. It returns at most
    `max_size` sums. Labels that the model lacks get the indices after its classes.

    Returns:
        The sum of the results, the number of rows whose label the model lacks, and the description of the rows.
    """
    examples = scorer.bound_task.make_examples(data, scorer.data.evaluation_spec)
    examples = scorer.bound_task.divide_examples(examples, scorer.data, scorer.model.out_shape)
    return _sum_over_examples(scorer, drop_null_rows(examples, scorer), reducer, max_size, workers)


def drop_null_rows(rows: Any, scorer: Scorer) -> Any:
    """Drop the rows whose inputs are all null, for which a text model from `from_pretrained` predicts nothing."""
    info = scorer.data
    if not is_finished(info) or any(encoder.modality != "text" for encoder in info.encoders.values()):
        return rows
    source = open_source(rows).select(info.evaluation_spec, info)
    return source.drop_null_rows(info.spec.features, scorer.skips_blank_texts)


def _sum_over_examples(
    scorer: Scorer, data: Dataset, reducer: ShardReducer, max_size: int, workers: int, separates_copies: bool = False
) -> tuple[Array, int, DataInfo]:
    scorer = scorer.place(data)
    info = scorer.data
    spec = info.evaluation_spec
    if scorer.model.loss.compared_rows:
        workers = 1  # the boundaries of further shards would change which rows are compared
    source = open_source(data)
    check_scored_rows(source, info)
    workers = workers or source.count_evaluation_tasks(info, scorer.model.net.estimate_cost(scorer.model.in_shape).work)
    labels = info.labels and replace(info.labels, grows=True)  # unseen labels get the next indices
    classes = len(info.classes)
    with ExitStack() as stack:
        preprocess = info.scoring_preprocess
        written = materialize_shards(source, spec, labels=labels, preprocess=preprocess, workers=workers, info=info)
        backend, shards = stack.enter_context(written)
        stack.enter_context(use_numpy_if(not separates_copies and shards.info.train_rows < find_row_limit(scorer)))
        if separates_copies and has_clusters(shards, backend):
            placement = replace(Placement.from_rank_count(len(shards.handles)), spreads_copies=True)
            shards = backend.spread(shards, placement)
            stack.callback(shards.delete)
        shared = stack.enter_context(backend.share((Scorer(scorer.model, scorer.params, shards.info), reducer)))
        depth = choose_tree_depth(len(shards.handles), 8 * max_size, backend.max_result_bytes)
        # A shuffle, for which copies are separated, depends on the size of its batch.
        least_rows = MAX_ROWS if TableScorer.match(scorer.model.net) and not separates_copies else 1
        evaluate_shard = functools.partial(_evaluate_data_shard, shared, classes, least_rows)
        total = backend.tree_aggregate(shards, evaluate_shard, PartialResult.add_in_place, depth)
    sums, counts = np.split(total.metrics, [-2 - len(scorer.categorical_input_slices)])
    rows, unseen_rows, *unseen = map(int, counts)
    log_unseen_categories(dict(zip(scorer.categorical_input_slices, unseen, strict=True)), rows)
    if unseen_rows:
        _report_unseen_labels(LabelMap(info.classes), shards.info.classes[classes], unseen_rows, rows)
    return sums, unseen_rows, shards.info


def _adapt_to_rows(metrics: MetricSet, classes: int, info: DataInfo) -> MetricSet:
    """Return `metrics` set up for the evaluation data `info`: with its row count, and its labels beyond `classes`."""
    labels = info.classes[classes:][:MAX_UNSEEN_CLASSES]
    return replace(metrics, rows=info.train_rows, unseen=UnseenClasses(classes, labels) if labels else None)


def sum_metrics(metrics: MetricSet, classes: int, scorer: Scorer, shard: int, batches: Batches) -> Array:
    """Run the model on the batches of one data shard, and return the sums from which loss and metrics are computed."""
    metrics = _adapt_to_rows(metrics, classes, scorer.data)
    sums = metrics.create_accumulator(first_row=scorer.data.get_shard_start_row(shard))
    for x, y, w in batches:
        try:
            metrics.update(sums, scorer.model.predict_raw(scorer.params, x, prepare=True), y, w)
        except InvalidRowError:
            z = scorer._run_network(x)  # which raises unless such rows are skipped
            if (kept := ~np.isnan(z).reshape(len(z), -1).any(axis=1)).any():
                metrics.update(sums, z[kept], y[kept], None if w is None else w[kept])
    return sums


def _report_unseen_labels(training_labels: LabelMap, example: Label, unseen_rows: int, total_rows: int) -> None:
    known = training_labels.label_preview
    problem = f"{unseen_rows:,} of {total_rows:,} rows have a label, such as {example!r}, that is not one of {known}."
    if unseen_rows == total_rows:
        raise DataError(f"{problem} Labels must be spelled as in the training data.")
    inform(log, "%s These rows count as errors, and have no loss.", problem)


def _evaluate_data_shard(
    broadcast: BroadcastRef[tuple[Scorer, ShardReducer]], num_classes: int, least_rows: int, shard: ShardHandle
) -> PartialResult:
    """Evaluate one data shard. Return its metric sums and its counts of rows, unseen labels and unseen categories."""
    scorer, reducer = broadcast.value
    reader = ShardReader(shard, scorer.data, out_of_fold=False)
    counts = np.zeros(2 + len(scorer.categorical_input_slices))

    def read_batches() -> Batches:
        wanted = max(least_rows, scorer.model.choose_inference_batch_size(scorer.params.dtype))
        most = min(scorer.max_rows_per_chunk, wanted)
        for x, y, w in reader.iter_training_batches(scorer.model.loss.compared_rows or most):
            unseen = (y.reshape(len(y), -1).max(axis=1) >= num_classes).sum() if num_classes else 0
            counts[:] += np.array([len(y), unseen, *(mask.sum() for mask in scorer.find_unseen_categories(x).values())])
            yield x, y, w

    try:
        sums = bind_to_job(functools.partial(reducer, scorer, shard.part), scorer.model.device)(read_batches())
    finally:
        reader.close()
    return PartialResult(np.zeros(0, scorer.params.dtype), np.concatenate([sums, counts]))
