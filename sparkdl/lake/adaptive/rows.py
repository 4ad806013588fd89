"""The rows that an adaptive run remembers: on the driver if they are few, and otherwise on the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql.types import AtomicType, BinaryType, NullType, UserDefinedType

from sparkdl.api.model import TrainedModel
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.config import Config
from sparkdl.lake.adaptive.rehearsal import reads_signals
from sparkdl.lake.adaptive.update import can_mix, has_own_length
from sparkdl.lake.partitions.rows import collect_together, sample_partitions
from sparkdl.lake.partitions.window import choose_remembered_partitions
from sparkdl.lake.run.sampling import MAX_SAMPLE_ROWS, MAX_SAMPLE_WORK
from sparkdl.lake.run.selection import Selection
from sparkdl.strategies import Auto
from sparkdl.tasks.groups import Frame

# Below these sizes, Spark's overhead exceeds the time of an update.
MAX_LOCAL_VALUES = 2_000_000
MAX_LOCAL_BYTES = 64 << 20
MAX_LOCAL_WORK = 1e11  # forward operations of one pass, for which an update takes a core about a minute


@dataclass(frozen=True)
class RunRows:
    """The rows that an adaptive update reads: those of the recent partitions and of a sample of older ones.

    Attributes:
        train: Training rows of all those partitions.
        holdout: Held-out rows of the recent partitions.
        older: Held-out rows of the older partitions, or None.
        sizes: Row count of each partition, oldest first.
        fresh: The partitions to train on in full.
        sample_rows: Maximum number of rows in `sample`.
        is_local: Whether the rows were collected from Spark.
    """

    train: Frame
    holdout: Frame
    older: Frame | None
    sizes: Mapping[str, int]
    fresh: tuple[str, ...]
    sample_rows: float
    is_local: bool

    @cached_property
    def sample(self) -> pa.Table:
        """A random sample of the new training rows, collected to the driver."""
        share = self.sample_rows / max(1, sum(self.sizes[value] for value in self.fresh))
        return collect_together([sample_partitions(self.train, dict.fromkeys(self.fresh, share), "sample")])[0]


def open_rows(config: Config, selection: Selection, model: TrainedModel, is_first: bool) -> RunRows:
    """Select the rows that update `model`. If `is_first`, all partitions are new, and it was just fitted on them."""
    window = selection.window
    listing = selection.listing
    values = {*window.train, *window.replay}
    fresh = window.fresh
    train = selection.rows.train
    if is_first:
        recent, replay = choose_remembered_partitions(listing, values)
        values = {*recent, *replay}
        fresh = fresh[-1:]
        train = sample_partitions(train, dict.fromkeys(sorted(values), 1.0))
    typical = round(sum(selection.report.rows.values()) / len(window.fresh))
    sizes = {p.value: typical if p.rows is None else p.rows for p in selection.manifest.partitions if p.value in values}
    size_bytes = sum(p.bytes for p in listing.partitions if p.value in values)
    frames = [train, selection.rows.holdout, *([] if selection.rows.older is None else [selection.rows.older])]
    work = model.model.net.estimate_cost(model.model.in_shape).work
    is_local = size_bytes <= MAX_LOCAL_BYTES and _can_collect(config, model, train, sum(sizes.values()), work)
    if is_local:
        frames = collect_together(frames)
    rows_in_memory = MAX_LOCAL_BYTES * sum(sizes.values()) / max(size_bytes, 1)
    sample_rows = min(MAX_SAMPLE_ROWS, MAX_SAMPLE_WORK / max(work, 1), rows_in_memory, model.scorer.max_rows_per_chunk)
    older = frames[2] if len(frames) > 2 else None
    return RunRows(frames[0], frames[1], older, sizes, fresh, sample_rows, is_local)


def _can_collect(config: Config, model: TrainedModel, rows: Frame, count: int, work: float) -> bool:
    """Return whether the rows can be collected to the driver and the model updated there.

    This requires small data, a short update, and a configuration that sets neither several workers nor a strategy.
    """
    if not isinstance(rows, DataFrame) or count * len(rows.columns) > MAX_LOCAL_VALUES:
        return False
    if config.training.workers > 1 or not isinstance(config.strategy, Auto):
        return False
    types = [field.dataType for field in rows.schema]
    if reads_signals(model):
        is_short = count * work <= MAX_LOCAL_WORK and not has_own_length(config.training, config.strategy)
        has_vectors = any(isinstance(t, UserDefinedType) for t in types)
        spec = model.data.spec
        has_paths = spec.image != "none" and not isinstance(rows.schema[spec.features[0]].dataType, BinaryType)
        return is_short and not (has_vectors or has_paths or list_pretrained_features(model.data))
    is_scalar = all(isinstance(t, AtomicType | NullType) and not isinstance(t, BinaryType) for t in types)
    return is_scalar and can_mix(config.training, config.strategy, model)
