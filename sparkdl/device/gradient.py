"""A worker's gradient and metric sums for one step, which stay on its device."""

from __future__ import annotations

import functools
import time
from collections.abc import Hashable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.batches import BatchQueue, PreparedPass
from sparkdl.device.compiling import MAX_COMPILED_SHAPES, PassFunction, compile_pass, repays_compiling
from sparkdl.device.feed import Feed
from sparkdl.device.graphs import GraphCache, Outcome
from sparkdl.device.host_calls import DeviceModel, halve_microbatch
from sparkdl.device.metrics import create_metric_sums
from sparkdl.device.network import DeviceNetwork
from sparkdl.device.passes import HostRows, to_numpy
from sparkdl.device.runtime import hold_device, measure_memory, release_memory
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Ctx
from sparkdl.train.step.gradient import ShardWorker
from sparkdl.train.step.vector import LOSS, NUM_SCALARS, ROWS, STOP_REQUESTS, WEIGHT, StepVector

SAMPLED_ROWS = 4096  # for the checks, which take only the first of them
FULL_SHARE = 0.9  # of the largest pass. A smaller one, such as the last of an epoch, is not compiled
DATA_SHARE = 0.5  # of the worker's free memory on the device


class DeviceGradient:
    """Runs the forward and backward passes of a worker's steps.

    Args:
        worker: The worker, whose shard must have training rows.
        on_device: The model's state on the device.
        params: The host's weights, and the same on the device.
        share: The worker's fraction of the device's memory.
        cores: Number of threads that prepare batches.

    Attributes:
        network: The network in its chosen precision.
        sums: The values of the step's `StepVector`.
        waited_s: Seconds for which the device has had no work because the batches were late.
    """

    def __init__(
        self, worker: ShardWorker, on_device: DeviceModel, params: tuple[Array, Tensor], share: float, cores: int
    ) -> None:
        task = self._task = worker.task
        device = self._device = on_device.device
        self._on_device = on_device
        self._params = params[1]
        self.network, reads_rows = _open_network(worker, on_device, *params)
        self.sums = self._params.new_zeros(StepVector.compute_buffer_length(task.model.layout))
        self.waited_s = 0.0
        free, total = measure_memory(device)
        self._feed = Feed(worker, device, reads_rows=reads_rows, max_bytes=int(DATA_SHARE * min(free, share * total)))
        self._queue = BatchQueue(worker, self._feed, device, cores)
        self._graphs = GraphCache(device)
        self._sum_metrics = create_metric_sums(task.metrics)
        # The sums of a `MetricSet`, followed by the number of a failed check, for the step and since the last read.
        self._step_metrics, self._metrics = self.sums.new_zeros(
            (2, task.metrics.accumulator_size + 1), dtype=torch.float64
        )
        self._outputs: list[list[Tensor]] = []  # for the metrics that the host computes
        self._messages: dict[str, int] = {}
        self._compiled: dict[Hashable, PassFunction] = {}
        self._max_compiled = MAX_COMPILED_SHAPES if not reads_rows and repays_compiling(task) else 0
        self._largest_pass = 0

    @property
    def keeps_outputs(self) -> bool:
        """Whether the outputs of all passes stay on the device until `read_metrics`."""
        return self._sum_metrics is None

    def compute(self, epoch: int, step: int) -> None:
        """Queue a step's passes. If the device's memory runs out, the step starts again with smaller ones."""
        kept = len(self._outputs)
        while (failed := self._run_passes(self._take_passes(epoch, step))) is not None:
            rows, cause = failed
            self._queue.max_rows = halve_microbatch(self._task.model, rows, cause, is_divisible=self._task.is_divisible)
            self._queue.restart()
            self._graphs.clear()
            self._max_compiled = 0
            del self._outputs[kept:]
            release_memory(self._device)
        self._metrics[:-1] += self._step_metrics[:-1]
        torch.maximum(self._metrics[-1:], self._step_metrics[-1:], out=self._metrics[-1:])

    def read_metrics(self) -> Array:
        """Wait for the queued steps, and return the sums of their metrics.

        Raises:
            InvalidValueError: If a batch had an invalid index or target.
        """
        values = to_numpy(self._metrics).copy()
        self._metrics.zero_()
        if values[-1]:
            raise InvalidValueError(list(self._messages)[int(values[-1]) - 1])
        sums, totals = values[:-1], values[:3].copy()
        with np.errstate(all="ignore"):
            for z, y, *w in (map(to_numpy, tensors) for tensors in self._outputs):
                self._task.metrics.update(sums, z, y, w[0] if w else None, known=(0.0, 0.0))
        self._outputs.clear()
        sums[:3] = totals
        return sums

    def close(self) -> None:
        """Stop the threads and drop the graphs."""
        self._queue.close()
        self._graphs.clear()

    def _take_passes(self, epoch: int, step: int) -> list[PreparedPass]:
        started = time.perf_counter()
        passes = self._queue.take(epoch, step)
        if self._device.type != "cuda" or torch.cuda.current_stream(self._device).query():
            self.waited_s += time.perf_counter() - started
        return passes

    def _run_passes(self, passes: list[PreparedPass]) -> tuple[int, Exception] | None:
        """Return the rows of the pass and the error if the memory runs out, and otherwise None."""
        if not passes:
            self.sums.zero_()
            self._step_metrics.zero_()
        is_staged = self._queue.stages is not None
        for i, prepared in enumerate(passes):
            self._largest_pass = max(self._largest_pass, prepared.rows)
            function = functools.partial(self._run_pass, prepared, i == 0, is_staged)
            name = i == 0, is_staged, prepared.rows
            try:
                with hold_device(self._device, prepared.seed):
                    written = None if i else self.sums[:-NUM_SCALARS]
                    c, outputs = self._graphs.run(name, function, prepared.values, written)
            except torch.OutOfMemoryError as error:
                return prepared.rows, error.with_traceback(None)  # whose frames hold the activations
            if self.keeps_outputs:
                self._outputs.append([tensor.clone() for tensor in outputs])
            if not is_staged and c.is_capturable:
                self._queue.stages = c.stages
                self._queue.restart()
        return None

    def _run_pass(self, prepared: PreparedPass, is_first: bool, is_staged: bool, values: list[Any]) -> Outcome:
        """Add a pass to the step's sums, or overwrite those if it `is_first`."""
        compute: PassFunction = functools.partial(self._compute_sums, prepared, is_staged)
        shape = prepared.rows, prepared.values.layout
        is_full = prepared.rows >= FULL_SHARE * self._largest_pass
        if is_staged and is_full and shape not in self._compiled and len(self._compiled) < self._max_compiled:
            self._compiled[shape] = compile_pass(compute, self._params, values)
        grad, buffers, metrics, *outputs = (self._compiled.get(shape) or compute)(self._params, values)
        sums = self.sums.split([len(grad), len(buffers), NUM_SCALARS])
        if is_first:
            torch._foreach_copy_(sums[:2], [grad, buffers])
            self._step_metrics.copy_(metrics)
        else:
            torch._foreach_add_(sums[:2], [grad, buffers])
            self._step_metrics[:-1] += metrics[:-1]
            self._step_metrics[-1:].clamp_(min=metrics[-1:])
        sums[2][:STOP_REQUESTS] = self._step_metrics[:STOP_REQUESTS]
        sums[2][STOP_REQUESTS].zero_()
        c = self._last_pass
        return Outcome((c, outputs), c.is_capturable and is_staged)

    def _compute_sums(
        self, prepared: PreparedPass, is_staged: bool, params: Tensor, values: list[Any]
    ) -> tuple[Tensor, ...]:
        """Return a pass's sums of the gradient, the buffers and the metrics, and what the host's metrics need."""
        supplied = iter(values[1:]) if is_staged else None
        c = self.network.start_pass(prepared.ctx, supplied=supplied, pads_outputs=not self.keeps_outputs)
        self._last_pass = c
        x, y, w, objective = self._feed.assemble(values[0], c)
        rows = x if prepared.x is None else HostRows.from_batch(prepared.x)
        sums, (loss, weight), z = self.network.compute_gradient(params, rows, y, w, c, objective)
        self._on_device.name_host_code(c)
        metrics = torch.zeros_like(self._step_metrics)
        if self._sum_metrics is not None:
            metrics[3:-1] = self._sum_metrics(z, y, w, c)
        metrics[LOSS], metrics[WEIGHT] = loss, weight
        metrics[ROWS].fill_(prepared.rows)
        if c.checks:
            numbers = c.tensor([self._messages.setdefault(text, len(self._messages) + 1) for _, text in c.checks])
            metrics[-1] = (numbers * ~torch.stack([holds for holds, _ in c.checks])).max()
            metrics[LOSS].masked_fill_(metrics[-1] > 0, torch.nan)  # so that no rank applies the step
        c.buffers.clear()  # a graph keeps the pass only for its constants
        trainable = self._task.model.layout.num_trainable
        outputs = [tensor for tensor in (z, y, w) if self.keeps_outputs and tensor is not None]
        return sums[:trainable], sums[trainable:], metrics, *outputs


def _open_network(
    worker: ShardWorker, on_device: DeviceModel, params: Array, flat: Tensor
) -> tuple[DeviceNetwork, bool]:
    """Check the network on the shard's first rows. Also return whether its layers read the rows on the host."""
    task = worker.task
    rows = min(task.training.microbatch_size or task.training.batch_size, task.training.batch_size, SAMPLED_ROWS)
    x, y, w = worker.reader.read_training_batch(np.arange(min(rows, worker.reader.train_rows)))
    ctx = worker.create_forward_context(0, 0, None)
    network = on_device.open_for_training(task.model, params, flat, (x, y, w), ctx)
    c = network.start_pass(Ctx(keep=False))
    with hold_device(on_device.device), torch.no_grad():
        network.forward(network.bind(flat)[0], HostRows.from_batch(task.model.cast_input(x[:2], params.dtype)), c)
    return network, c.reads_rows or x.dtype.hasobject
