"""Sampling a retraining run's new and learned partitions, to find the new ones that are anomalous."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mean

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl.api.model import TrainedModel
from sparkdl.config import Config
from sparkdl.data import DataInfo
from sparkdl.lake.partitions.manifest import Manifest, parse_row_count
from sparkdl.lake.partitions.rows import collect_together, sample_partitions, split_by_partition
from sparkdl.lake.partitions.window import RECENT_PARTITIONS
from sparkdl.lake.run.selection import RetrainingDataSource, Selection
from sparkdl.lake.validation.surprises import MIN_PARTITIONS, SurpriseFinder
from sparkdl.read.spark.columns import quote_column

# A finding is confirmed on this many partitions, which show weekly and monthly patterns.
COMPARED_PARTITIONS = 62
MAX_SAMPLE_ROWS = 5_000
MAX_SAMPLE_BYTES = 64 << 20
MAX_SAMPLE_WORK = 1e11  # forward operations


@dataclass(frozen=True)
class PartitionSampler:
    """Compares new partitions with those that a version has `learned`.

    `model` is that version, if it can score the run's rows. `info` is passed to the lake's reader.
    """

    config: Config
    lake: RetrainingDataSource
    learned: Manifest | None
    model: TrainedModel | None
    info: DataInfo | None

    def find_surprises(self, selection: Selection) -> dict[str, str]:
        """Map each new training or holdout partition that is anomalous to the reason."""
        profile = selection.report.profile
        if profile is None:
            return {}
        window = selection.window
        known = set() if self.learned is None else {*self.learned.partition_values} - {*window.changes.changed}
        unknown = {*window.fresh, *window.holdout} - known
        usable = [value for value in selection.listing.partition_values if value not in selection.skipped]
        new = [value for value in usable if value in unknown][-COMPARED_PARTITIONS:]
        learned = [value for value in usable if value in known][-COMPARED_PARTITIONS:]
        if not new or (not learned and len(new) < MIN_PARTITIONS):
            return {}
        finder = SurpriseFinder(self.config.data.spec, profile.kinds, self.config.checks.ranges, self.model)
        recent = learned[1 - RECENT_PARTITIONS :]
        reasons = finder.find(*self._sample(selection, new, recent))
        return finder.find(*self._sample(selection, new, learned)) if reasons and learned != recent else reasons

    def _sample(
        self, selection: Selection, new: Sequence[str], learned: Sequence[str]
    ) -> tuple[dict[str, pa.Table], list[pa.Table], list[pa.Table]]:
        """Return rows of the `new` partitions, rows of the `learned` ones, and held-out rows of the latter."""
        values = (*learned, *new)
        window = selection.window
        rows = selection.rows
        if not (window.is_adaptive and {*values} <= {*window.train}):
            window = replace(window, train=values, replay=(), holdout=values, known=values, older=(), is_adaptive=True)
            rows = self.lake.read_training_window(selection.listing, window, info=self.info)
        usual = self._choose_fractions(selection, learned)
        fractions = usual | self._choose_fractions(selection, new)
        holdout_fraction = self.config.evaluation.holdout_fraction or 1
        held_fractions = fractions | {value: fraction / holdout_fraction for value, fraction in usual.items()}
        frames = [sample_partitions(rows.train, fractions, "sample"), sample_partitions(rows.holdout, held_fractions)]
        if self.model is None and isinstance(rows.train, DataFrame):  # only the nulls of images and lists are needed
            assert selection.report.profile is not None
            names = {*selection.report.profile.kinds.others} & {*rows.train.columns}
            flags = {name: F.when(quote_column(name).isNotNull(), True) for name in names}
            frames = [df.withColumns(flags) if flags else df for df in frames]
        train, held = map(split_by_partition, collect_together(frames))
        both = {value: [part[value] for part in (train, held) if value in part] for value in values}
        tables = {value: pa.concat_tables(parts) for value, parts in both.items() if parts}
        return (
            {value: tables[value] for value in new if value in tables},
            [tables[value] for value in learned if value in tables],
            [held[value] for value in learned if value in held],
        )

    def _choose_fractions(self, selection: Selection, values: Sequence[str]) -> dict[str, float]:
        """Choose the share of each partition to sample, so that the rows fit in memory and are scored quickly."""
        partitions = (*selection.manifest.partitions, *selection.listing.partitions)
        counts = {p.value: max(parse_row_count(p.fingerprint), 1) for p in partitions if p.fingerprint}
        counts = {p.value: p.rows for p in partitions if p.rows} | counts
        typical = mean(counts.values() or [1])
        row_bytes = mean(p.bytes / counts.get(p.value, typical) for p in selection.listing.partitions)
        budget = min(MAX_SAMPLE_ROWS, MAX_SAMPLE_BYTES / max(row_bytes, 1))
        if self.model is not None:
            work = self.model.model.net.estimate_cost(self.model.model.in_shape).work
            budget = min(budget, MAX_SAMPLE_WORK / max(work, 1), self.model.scorer.max_rows_per_chunk)
        return {value: budget / len(values) / counts.get(value, typical) for value in values}
