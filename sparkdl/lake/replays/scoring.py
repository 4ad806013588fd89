"""Scoring each partition with the version that was in production before it arrived."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from pyspark.sql import SparkSession

from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel, load
from sparkdl.config import Config
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import ConflictError, DataError
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.manifest import Manifest, PartitionChanges
from sparkdl.lake.partitions.window import TrainingWindow, select_labeled
from sparkdl.lake.promotion.gate import choose_metric, sum_scores
from sparkdl.lake.registry.status import QuarantineEntry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.replays.result import ReplayResult, ReplayStep
from sparkdl.lake.sources.base import guard_reads
from sparkdl.lake.validation.quarantine import Quarantine

log = logging.getLogger(__name__)


class FinishedRun(NamedTuple):
    """A run's partition, decision and duration, and the production version and the quarantine after it."""

    step: ReplayStep
    production: Version | None
    quarantine: Sequence[QuarantineEntry] = ()


def score_runs(config: Config, spark: SparkSession, runs: Iterable[FinishedRun], last: str) -> ReplayResult:
    """Score the partition of each run with the version that the run before it left in production.

    `runs` is consumed lazily, so a registry may prune its versions meanwhile. Partitions whose labels are incomplete as
    of the partition `last` are not scored. Nor are those in the quarantine of the last run, because only later runs
    tell a broken partition from the start of a lasting change.
    """
    assert config.lake is not None
    steps = []
    models = list[TrainedModel]()  # the production version and the first one
    baseline = None
    with LakeTable(config, spark) as lake:
        with guard_reads(lake):
            listing = lake.list_partitions(last)
        skipped = Quarantine(config.checks, listing).skipped
        labeled = {*select_labeled(listing, listing.partition_values, last, config.lake.label_delay)}
        labeled -= skipped
        for step, production, quarantine in runs:
            if models and step.partition in labeled:
                # As in production, a history lacks the partitions that are quarantined when the new one arrives.
                sound = tuple(p for p in listing.partitions if p.value not in skipped or p.value == step.partition)
                history = replace(listing, partitions=sound)
                try:
                    with guard_reads(lake):
                        step = _score_partition(step, models, baseline, config.evaluation, lake, history)
                except ConflictError:
                    raise
                except DataError as e:
                    inform(log, "Partition %s cannot be scored: %s", step.partition, e)
            steps.append(step)
            skipped = Quarantine(config.checks, listing, quarantine).skipped
            if production is not None:
                model = load(production.model_path)
                models = [model, models[-1] if models else model]
                baseline = production.about.get("baseline")
    steps = [ReplayStep(s.partition, s.decision, s.seconds) if s.partition in skipped else s for s in steps]
    return ReplayResult(choose_metric(models[0], config.evaluation).name if models else "metric", tuple(steps))


def _score_partition(
    step: ReplayStep,
    models: Sequence[TrainedModel],
    baseline: Sequence[float] | None,
    rules: PromotionRulesConfig,
    lake: LakeTable,
    listing: Manifest,
) -> ReplayStep:
    own = (step.partition,)
    earlier = listing.partition_values[: listing.partition_values.index(step.partition)]
    needed = models[0].bound_task.select_scoring_partitions(earlier, step.partition)
    window = TrainingWindow(tuple(needed), own, (), own, (), PartitionChanges())
    rows = lake.read_training_window(listing, window, info=models[0].data)
    metric = choose_metric(models[0], rules, models)
    (scores,), compute_metric = sum_scores(models, metric, rows.train, [rows.holdout], baseline)
    totals = scores.buckets.sum(axis=1)
    retrained, never_retrained, constant, *_ = (*(compute_metric(i, sums) for i, sums in enumerate(totals)), None)
    return replace(
        step, rows=int(totals[0, 2]), retrained=retrained, never_retrained=never_retrained, baseline=constant
    )
