"""Getting a worker's minibatches to a device."""

from __future__ import annotations

import threading
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.network import DeviceObjective
from sparkdl.device.passes import Pass
from sparkdl.train.step.gradient import ShardWorker


class HostBatch(NamedTuple):
    """The host's part of a minibatch."""

    rows: int
    x: Array | None
    arrays: tuple[Any, ...]


class DeviceBatch(NamedTuple):
    """A minibatch on the device."""

    x: Tensor | None
    y: Tensor
    w: Tensor | None
    objective: DeviceObjective | None


class Feed:
    """Loads minibatches on the host, and completes them on the device."""

    def __init__(self, worker: ShardWorker, device: torch.device, *, reads_rows: bool, max_bytes: int) -> None:
        self._worker = worker
        self._reads_rows = reads_rows
        self._lock = threading.Lock()
        self.is_resident = False

    def load(self, index: Array, epoch: int) -> HostBatch:
        """Do the host's work for the rows with these indices (N,) in the shard."""
        with self._lock:
            x, y, w, objective = self._worker.load_training_batch(index, epoch)
        if objective is not None:
            raise NotImplementedError("mixup and distillation")
        x = self._worker.task.model.cast_input(x, np.float32)
        return HostBatch(len(index), x, (None, y, w)) if self._reads_rows else HostBatch(len(index), None, (x, y, w))

    def assemble(self, tensors: tuple[Any, ...], c: Pass) -> DeviceBatch:
        """Build the minibatch from the arrays of `load`, as tensors."""
        return DeviceBatch(*tensors, None)
