"""Getting a worker's minibatches to a device, with the results of `ShardWorker.load_training_batch`.

What is the same in every epoch is read once and stays on the device, if it fits. Whatever is random runs there:
augmentation, category dropout and mixup. The host does all of it if the network or a teacher reads the rows there.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.inputs import Inputs
from sparkdl._base.resources import available_cpus, available_memory
from sparkdl._base.typing import Array
from sparkdl.columns.category_dropout import CategoryDropout
from sparkdl.columns.vision.augment import RandomResizedCrop, draw_for_steps, sample_uniform_per_row
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.shards.reader import CHUNK_ROWS, KEPT_BYTES
from sparkdl.device.augment import AUGMENTATIONS, Scaling, augment
from sparkdl.device.feed_dropout import DeviceCategoryDropout
from sparkdl.device.feed_objectives import compute_distillation_loss, compute_mixup_loss
from sparkdl.device.network import DeviceObjective
from sparkdl.device.passes import Pass, upload
from sparkdl.train.step.gradient import ShardWorker
from sparkdl.train.step.hooks import DistillationLoss, MixupLoss
from sparkdl.train.step.mixup import MixupCoefficients
from sparkdl.train.step.threads import get_worker_core_count

CHUNK_BYTES = 8 << 20  # that one thread reads at a time
HOST_CACHE_SHARE = 1 / 8  # of the free memory. Joining the rows doubles it, and the host may have other ranks
STORED_DTYPES = ("uint8", "int8", "int16", "int32", "int64", "float32", "float64")  # that all needed kernels support


class HostBatch(NamedTuple):
    """The host's part of a minibatch.

    Attributes:
        rows: The number of rows.
        x: The network's input, if the network reads it on the host.
        arrays: The arrays that `Feed.assemble` needs on the device. Some entries are None.
    """

    rows: int
    x: Array | None
    arrays: tuple[Any, ...]


class DeviceBatch(NamedTuple):
    """A minibatch on the device.

    Attributes:
        x: The network's input, unless the network reads it on the host. Tables are float64.
        y: int64 classes or float64 values.
        w: The sample weights, if any.
        objective: Replaces the model's loss, if set.
    """

    x: Tensor | None
    y: Tensor
    w: Tensor | None
    objective: DeviceObjective | None


class _Parts(NamedTuple):
    """The arrays or tensors of a minibatch. It has `places` if the device holds the first four for all rows."""

    x: Any = None
    y: Any = None
    w: Any = None
    soft_targets: Any = None
    places: Any = None  # in the resident rows
    share: Any = None  # of mixup, like `partner`
    partner: Any = None
    u: Any = None  # the random numbers of all augmentations
    row_keys: Any = None  # of category dropout, like `draw_keys`
    draw_keys: Any = None


class Feed:
    """Loads a worker's minibatches on the host, and completes them on a device.

    Args:
        worker: Has the shard and the description of the fit, whose workers must not share rows.
        device: Where the network runs.
        reads_rows: Whether the network takes its input on the host.
        max_bytes: The device memory that the rows may occupy.

    Attributes:
        is_resident: Whether `load` takes so little time that no thread needs to call it ahead.
        resident_bytes: The device memory that the rows occupy, or 0 if they stream.
    """

    def __init__(self, worker: ShardWorker, device: torch.device, *, reads_rows: bool, max_bytes: int) -> None:
        task = worker.task
        assert not task.shared_rows
        self._worker = worker
        self._task = task
        self._reads_rows = reads_rows
        self._teacher_lock = nullcontext() if task.teacher is None else threading.Lock()  # it caches its targets
        self._resident: list[Tensor | None] = []
        self._scaling: Scaling | None = None
        self._dropout: DeviceCategoryDropout | None = None
        self._device_steps: list[int] = []  # positions in `training.augment`
        self._is_on_host = reads_rows or task.teacher is not None or worker.rows.start >= worker.rows.stop
        if not self._is_on_host:
            self._move_work_to_device(device)
        is_fixed = len(self._device_steps) == len(task.training.augment) and not reads_rows
        cores = get_worker_core_count()
        with ThreadPoolExecutor(cores if cores > 1 else available_cpus(), "sparkdl-encode") as pool:
            if is_fixed and worker.rows.start < worker.rows.stop:
                self._upload_shard(device, max_bytes, pool.map)
            if not (self._resident or self._scaling or task.training.augment):
                worker.reader.cache_training_rows(_choose_host_cache_bytes(), pool.map)
        self.resident_bytes = sum(part.nbytes for part in self._resident if part is not None)
        self.is_resident = bool(self._resident) and task.training.mixup is None  # which seeds a generator per row

    def load(self, index: Array, epoch: int) -> HostBatch:
        """Do the host's work for the rows with these indices (N,) in the shard, where N > 0. Thread-safe."""
        training = self._task.training
        rows = self._worker.rows.offset + index
        parts = _Parts(places=index - self._worker.rows.start) if self._resident else self._read(index, epoch)
        if self._device_steps:
            draws = sum(step.draws for step in training.augment)
            parts = parts._replace(u=sample_uniform_per_row(training.seed, epoch, rows, draws))
        if self._dropout is not None:
            row_keys, draw_keys = self._dropout.draw_keys(rows, epoch)
            parts = parts._replace(row_keys=row_keys, draw_keys=draw_keys)
        if not self._is_on_host:
            parts = _add_mixup(parts, self._worker.rows.draw_mixup_coefficients(index, epoch))
        if self._reads_rows:
            x = self._task.model.cast_input(parts.x, training.dtype)
            return HostBatch(len(index), x, parts._replace(x=None))
        return HostBatch(len(index), None, parts)

    def assemble(self, tensors: tuple[Any, ...], c: Pass) -> DeviceBatch:
        """Build a minibatch from the arrays of `load`, as tensors. A CUDA graph can capture this after one call."""
        task = self._task
        parts = _Parts(*tensors)
        x, y, w, soft_targets = parts[:4]
        if self._resident:
            x, y, w, soft_targets = (None if part is None else part[parts.places] for part in self._resident)
        if self._device_steps:
            steps = task.training.augment
            u = parts.u.split([step.draws for step in steps], 1)
            x, y = augment(task.augmenter, [(steps[i], u[i]) for i in self._device_steps], x, y, c)
        if self._scaling is not None:
            x = self._scaling(x)
        if x is not None and isinstance(task.info.shape, Inputs):
            x = x.double()
        if self._dropout is not None:
            x = self._dropout.apply(x, parts.row_keys, parts.draw_keys, c)
        objective: DeviceObjective | None = None
        if parts.share is not None:
            objective = partial(compute_mixup_loss, task.model.loss, parts.share, parts.partner)
            if not self._is_on_host:
                x = torch.lerp(x[parts.partner], x, parts.share.to(x.dtype).view(-1, *[1] * (x.ndim - 1)))
        if task.teacher is not None:
            objective = partial(compute_distillation_loss, task.teacher, task.model.loss, soft_targets)
        return DeviceBatch(x, y if y.is_floating_point() else y.long(), w, objective)

    def _move_work_to_device(self, device: torch.device) -> None:
        """Choose the scaling, the dropout and the augmentations that `assemble` applies, or else set `_is_on_host`."""
        info = self._task.info
        reader = self._worker.reader
        steps = self._task.training.augment
        first = np.array([self._worker.rows.start])
        preprocess = info.preprocess
        if steps:
            self._worker.load_training_batch(first, 0)  # raises if a step does not suit the images
        if isinstance(preprocess, Preprocess) and not preprocess.keeps_padding and reader.handle.train.path:
            stored = reader.read_unprocessed_batch(first)[0].dtype
            if stored.name in STORED_DTYPES and (steps or stored.itemsize < np.dtype(preprocess.dtype).itemsize):
                self._scaling = Scaling(preprocess, stored, device)
        if steps and (isinstance(info.shape, Inputs) or (reader.handle.train.path and self._scaling is None)):
            self._is_on_host = True
            return
        start = max((i + 1 for i, step in enumerate(steps) if type(step) not in AUGMENTATIONS), default=0)
        crops = [i for i, step in enumerate(steps) if isinstance(step, RandomResizedCrop)]
        decoded = crops[:1] if crops and self._task.augmenter.crops_originals(reader.decoder) else []
        self._device_steps = [i for i in range(start, len(steps)) if i not in decoded]
        dropout = CategoryDropout(info, self._task.training.seed)
        if dropout.is_active:
            self._dropout = DeviceCategoryDropout(dropout, info.shape[0], device)

    def _read(self, index: Array, epoch: int, *, is_once: bool = False) -> _Parts:
        """Read rows, and apply all that the device does not. `is_once` bypasses the reader's cache."""
        task = self._task
        reader = self._worker.reader
        objective = None
        if self._is_on_host:
            with self._teacher_lock:
                x, y, w, objective = self._worker.load_training_batch(index, epoch)
        elif len(self._device_steps) < len(task.training.augment):
            draws = draw_for_steps(task.training.augment, task.training.seed, epoch, self._worker.rows.offset + index)
            own = [draw for i, draw in enumerate(draws) if i not in self._device_steps]
            read = reader.read_unprocessed_batch if self._scaling else reader.read_augmented_batch
            x, y, w = read(index, partial(task.augmenter.apply, own))
        elif self._scaling is not None:
            x, y, w = reader.read_unprocessed_batch(index)
        else:
            x, y, w = reader.read_uncached_batch(index) if is_once else reader.read_training_batch(index)
        if x.dtype.hasobject and not self._reads_rows:
            x = x.astype(np.float64)
        if y.ndim == 3 and task.info.classes:  # a mask in int64 would be larger than its image
            y = y.astype(np.min_scalar_type(-len(task.info.classes)))
        parts = _Parts(x, y, w, objective.targets if isinstance(objective, DistillationLoss) else None)
        return _add_mixup(parts, objective.coefficients if isinstance(objective, MixupLoss) else None)

    def _upload_shard(self, device: torch.device, max_bytes: int, map_chunks: Callable[..., Any]) -> None:
        """Fill `_resident` with the worker's rows, if they fit. Each thread holds one chunk at a time."""
        start, stop = self._worker.rows.start, self._worker.rows.stop
        sample = self._read(np.array([start]), 0, is_once=True)[:4]
        row_bytes = sum(part.nbytes for part in sample if part is not None)
        if row_bytes * (stop - start) > max_bytes:
            return
        first = [None if part is None else upload(part, device) for part in sample]
        self._resident = [None if part is None else part.new_empty(stop - start, *part.shape[1:]) for part in first]

        def upload_chunk(index: Array) -> None:
            places = upload(index - start, device)
            for whole, part in zip(self._resident, self._read(index, 0, is_once=True), strict=False):
                if whole is not None:
                    whole[places] = upload(part, device).to(whole.dtype)

        order = self._worker.reader.list_rows_in_file_order()
        order = order[(start <= order) & (order < stop)]
        rows = max(1, min(self._task.info.max_batch_rows or CHUNK_ROWS, CHUNK_BYTES // row_bytes))
        list(map_chunks(upload_chunk, np.split(order, range(rows, len(order), rows))))
        if device.type == "cuda":  # the threads have used another stream than the caller may
            torch.cuda.default_stream(device).synchronize()


def _add_mixup(parts: _Parts, mixed: MixupCoefficients | None) -> _Parts:
    return parts if mixed is None else parts._replace(share=mixed.share, partner=mixed.partner)


def _choose_host_cache_bytes() -> int:
    with suppress(OSError):  # not Linux
        return max(KEPT_BYTES, int(HOST_CACHE_SHARE * available_memory()))
    return KEPT_BYTES
