"""The device of a scoring job, which the driver chooses without needing a GPU itself."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.device_jobs import ScoringOptions, choose_local_device, count_device_rows
from sparkdl._base.devices import ASSIGN, Device, DeviceSlot, has_gpu_driver
from sparkdl.api.inference.row_cost import RowCost
from sparkdl.columns.text.encoders import set_encoder_device
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError
from sparkdl.nn import Model
from sparkdl.read.source.frames import is_spark_frame
from sparkdl.read.source.opening import open_source

TEXT_FACTOR = 4  # most texts are longer than `RowCost` assumes
TASK_SPEEDUP = 100  # of a task with a GPU over one with a core


def weigh_row(cost: RowCost) -> float:
    """Return the operations of a typical row."""
    return cost.operations * (TEXT_FACTOR if cost.text_chars else 1)


def adapt_cost(cost: RowCost, device: Device) -> RowCost:
    """Return the cost by which Spark's tasks are sized. Those on a GPU need more rows to keep it busy."""
    return replace(cost, operations=cost.operations / TASK_SPEEDUP) if device == "cuda" else cost


def read_ahead(batches: Iterable[pa.RecordBatch], limit: float) -> tuple[bool, Iterator[pa.RecordBatch]]:
    """Read ahead up to `limit` rows. Return whether the batches have fewer, and an iterator over all batches."""
    spare_rows = limit
    batches = iter(batches)
    ahead = []
    while spare_rows > 0 and (batch := next(batches, None)) is not None:
        ahead.append(batch)
        spare_rows -= batch.num_rows
    return spare_rows > 0, itertools.chain((ahead.pop(0) for _ in range(len(ahead))), batches)


def place_job(
    setting: Device, options: ScoringOptions, cost: RowCost, data: Any, spark: Any = None
) -> tuple[Device, ScoringOptions]:
    """Resolve "auto" for the rows `data`, and say how Spark's tasks divide the GPUs. No Spark job runs.

    Without `data`, the session `spark` scores an unknown number of rows.

    Raises:
        ConfigError: If "cuda" is required, and Spark would give no GPU to the tasks.
    """
    if setting == "cpu":
        return setting, options
    if data is not None and not is_spark_frame(data):  # a stream is no source
        source = open_source(data)
        data = None if source.spark is None else source.rows
    if data is None and spark is None:
        if setting == "auto":
            limit = count_device_rows(weigh_row(cost)) if has_gpu_driver() else math.inf
            setting = choose_local_device(limit < math.inf and source.count_rows() >= limit)
        return setting, options
    from sparkdl.api.inference.scoring_tasks import estimate_rows, plan_input
    from sparkdl.backends.spark.gpus import GpuSettings
    from sparkdl.data.spark.parallelism import count_slots

    spark = spark or data.sparkSession
    settings = GpuSettings.read(spark)
    settings.require_progress()
    slots = count_slots(spark)
    if not (settings.is_local or settings.task_gpus or setting == "torch:cpu"):
        if setting == "cuda" and options.is_required:
            raise ConfigError(
                f'device = "cuda" cannot be used: Spark assigns no GPUs to the tasks that score. {ASSIGN} when the '
                'application starts, or call with_device("cpu").'
            )
        return "cpu", options
    if setting == "auto":
        limit = count_device_rows(weigh_row(cost), max(1, int(slots * settings.task_cpus)))
        if limit == math.inf or (settings.is_local and not has_gpu_driver()):
            return "cpu", options
        if data is not None and estimate_rows(plan_input(data, data.columns, None)) < limit:
            return "cpu", options
        setting, options = "cuda", options._replace(is_required=False)
    slot = DeviceSlot(workers=slots) if settings.is_local else DeviceSlot(share=min(1, float(settings.task_gpus)) or 1)
    return setting, options._replace(slot=slot)


def place_model(model: Model, info: DataInfo, cost: RowCost, data: Any, spark: Any = None) -> tuple[Model, DataInfo]:
    """Return a model and its encoders as `place_job` places them."""
    if model.scoring is None or model.device == "cpu":
        return model, info
    device, options = place_job(model.device, model.scoring, cost, data, spark)
    if (device, options) == (model.device, model.scoring):
        return model, info
    return replace(model, device=device, scoring=options), set_encoder_device(info, device, options)
