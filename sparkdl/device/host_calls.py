"""The methods of a `Model` that has a device, between NumPy arrays.

Every strategy can run on these, at the cost of copying the weights in each call. `steps.py` is the fast path.
"""

from __future__ import annotations

import functools
import math
import threading
import weakref
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.device_jobs import identify_weights
from sparkdl._base.inputs import concatenate_padded
from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.data.shards.reader import Batch
from sparkdl.device import checks
from sparkdl.device.generation.engine import DeviceEngine
from sparkdl.device.lowering import run_loss
from sparkdl.device.network import DeviceNetwork
from sparkdl.device.passes import HostRows, Pass, to_numpy, upload, upload_arrays
from sparkdl.device.runtime import hold_device, release_device, release_memory, use_exact_float32
from sparkdl.device.scoring import DeviceScorer
from sparkdl.errors import TrainingError
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.model import BatchLossTotals, Model, Objective


class DeviceModel:
    """What a model keeps on a device between calls: its frozen weights, and the results of its checks."""

    def __init__(self, name: str) -> None:
        self.device = torch.device(name)
        self.is_bfloat16: bool | None = None  # None until a gradient has decided the precision "auto"
        self.is_compared = False
        self.max_rows = math.inf  # of a training pass, once the memory has run out
        self._constants: dict[tuple[torch.dtype, bool], dict[str, Tensor]] = {}
        self._named_on_host: set[str] = set()
        self.share = 1.0  # of the device's memory
        self._scorer: tuple[Any, DeviceScorer, Array] | None = None
        self._engine: tuple[Any, DeviceEngine, Array] | None = None
        self._scorer_lock = threading.Lock()
        weakref.finalize(self, _release, self._constants, self.device).atexit = False

    def open_network(self, model: Model, params: Array, flat: Tensor, x: Array) -> DeviceNetwork:
        """Return the network on the device, after comparing it with NumPy once. `flat` is the uploaded `params`."""
        is_bfloat16 = model.precision == "bfloat16" or (model.precision == "auto" and bool(self.is_bfloat16))
        constants = self._constants.setdefault((flat.dtype, is_bfloat16), {})
        network = DeviceNetwork(model, self.device, flat.dtype, is_bfloat16, constants)
        if not self.is_compared and len(x):
            checks.compare_with_numpy(network, params, flat, x)
            self.is_compared = True
        return network

    def open_for_training(self, model: Model, params: Array, flat: Tensor, batch: Batch, ctx: Ctx) -> DeviceNetwork:
        """Do as `open_network` does, and decide the precision "auto" on the first batch."""
        network = self.open_network(model, params, flat, batch[0])
        if model.precision != "auto" or self.is_bfloat16 is not None or not len(batch[0]):
            return network
        self.is_bfloat16 = checks.allows_bfloat16(network, flat, *batch, ctx)
        if self.is_bfloat16:
            self._constants.clear()
        return self.open_network(model, params, flat, batch[0])

    def describe_usage(self, model: Model) -> tuple[str, int, int, str]:
        """Return the device's name, the most bytes that this process has used, the device's size, and the precision."""
        precision = "bfloat16" if model.precision == "bfloat16" or self.is_bfloat16 else "float32"
        if self.device.type != "cuda":
            return "torch:cpu", 0, 0, precision
        properties = torch.cuda.get_device_properties(self.device)
        used = torch.cuda.max_memory_reserved(self.device)
        return f"{self.device} ({properties.name})", used, properties.total_memory, precision

    def name_host_code(self, c: Pass) -> None:
        """Log each layer and loss that runs in NumPy, once."""
        for name in sorted(set(c.on_host) - self._named_on_host):
            question(checks.log, "%s runs in NumPy on the host, so %s waits for it in every pass", name, self.device)
        self._named_on_host.update(c.on_host)

    def predict_raw(self, model: Model, params: Array, x: Array) -> Array:
        """Run `Model.predict_raw`. The weights stay on the device until a call has others."""
        return self.open_scorer(model, params, x).predict(params, x)

    def open_scorer(self, model: Model, params: Array, x: Array) -> DeviceScorer:
        """Return the scorer of these weights, after checking the network on the rows x."""
        with self._scorer_lock:
            key = identify_weights(params), id(model.layout), self.is_bfloat16
            if self._scorer is None or self._scorer[0] != key:
                self._scorer = None
                flat = upload(params, self.device)
                bare = replace(model)  # without this object, so that no cycle delays freeing the memory
                vars(bare)["layout"] = model.layout
                network = self.open_network(bare, params, flat, x)
                if model.scoring is not None:
                    self._constants.clear()  # the scorer alone holds them
                scorer = DeviceScorer(network, flat, self.share, bool(model.scoring and model.scoring.allows_float16))
                self._scorer = key, scorer, params  # the key may hold their ID
            return self._scorer[1]

    def open_engine(self, model: Model, params: Array, net: Any, p: Params, stored: str) -> DeviceEngine:
        """Return the engine of the model's language model `net`, whose weights are the part p of `params`."""
        with self._scorer_lock:
            key = identify_weights(params), id(model.layout)
            if self._engine is None or self._engine[0] != key:
                is_open = model.precision != "bfloat16" and (model.scoring is None or model.scoring.allows_float16)
                engine = DeviceEngine(net, p, self.device, self.share, "auto" if is_open else model.precision, stored)
                self._engine = key, engine, params
            return self._engine[1]

    def accumulate_gradients(
        self, model: Model, params: Array, grad: Array, batch: Batch, ctx: Ctx, objective: Objective | None, first: bool
    ) -> tuple[BatchLossTotals, Array]:
        """Run `Model.accumulate_gradients`. If the memory runs out, the batch is halved where that is possible."""
        x, y, w = batch
        if len(x) <= self.max_rows or objective is not None:
            try:
                return self._run_pass(model, params, grad, batch, ctx, objective, first)
            except torch.OutOfMemoryError as error:
                is_whole = objective is not None or ctx.exchange.allreduce is not None
                self.max_rows = halve_microbatch(model, len(x), error, is_divisible=not is_whole)
        totals: list[BatchLossTotals] = []
        outputs = []
        for at in np.array_split(np.arange(len(x)), 2):
            half = x[at], y[at], None if w is None else w[at]
            sums, z = self.accumulate_gradients(model, params, grad, half, ctx, None, first and not totals)
            totals.append(sums)
            outputs.append(z)
        return BatchLossTotals(*map(sum, zip(*totals, strict=True))), concatenate_padded(outputs)

    def forward(self, model: Model, params: Array, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """Run `Model.forward`."""
        flat = upload(params, self.device)
        network = self.open_network(model, params, flat, x)
        p, leaves = network.bind(flat, requires_grad=ctx.keep)
        c = network.start_pass(self._share_device_in_exchanges(ctx))
        with hold_device(self.device, _draw_seed(ctx)), use_exact_float32(), torch.set_grad_enabled(ctx.keep):
            z = network.forward(p, HostRows.from_batch(model.cast_input(x, params.dtype)), c)
        checks.raise_failed_check(c)
        return to_numpy(z), (network, z, leaves, c)

    def backward(self, cache: Any, dz: Array, grad: Array, first: bool) -> None:
        """Run `Model.backward`, without the input gradient."""
        network, z, leaves, c = cache
        with hold_device(self.device), use_exact_float32():
            _store(network.backward(z, upload(dz, self.device).to(z.dtype), leaves, len(z), c), grad, first)

    def _run_pass(
        self, model: Model, params: Array, grad: Array, batch: Batch, ctx: Ctx, objective: Objective | None, first: bool
    ) -> tuple[BatchLossTotals, Array]:
        x, y, w = batch
        flat = upload(params, self.device)
        network = self.open_for_training(model, params, flat, batch, ctx)
        c = network.start_pass(self._share_device_in_exchanges(ctx))
        rows = HostRows.from_batch(model.cast_input(x, params.dtype))
        on_device = None if objective is None else functools.partial(run_loss, objective)
        with hold_device(self.device, _draw_seed(ctx)), use_exact_float32():
            targets, weights = upload_arrays((y, w), self.device)
            sums, totals, z = network.compute_gradient(flat, rows, targets, weights, c, on_device)
        checks.raise_failed_check(c)
        if objective is None:
            self.name_host_code(c)
        _store(sums, grad, first)
        return BatchLossTotals(float(totals[0]), float(totals[1]), len(x)), to_numpy(z)

    def _share_device_in_exchanges(self, ctx: Ctx) -> Ctx:
        """Return a context whose allreduce lets the other threads' ranks reach theirs."""
        if (allreduce := ctx.exchange.allreduce) is None:
            return ctx

        def sum_over_ranks(values: Array) -> None:
            with release_device(self.device):
                allreduce(values)

        return ctx._replace(exchange=replace(ctx.exchange, allreduce=sum_over_ranks))


def halve_microbatch(model: Model, rows: int, error: Exception, *, is_divisible: bool) -> int:
    """Return the rows of a pass after `rows` did not fit the device. Raise TrainingError if it cannot be divided."""
    if rows == 1 or not is_divisible or model.loss.compared_rows:
        remedy = "Use a smaller model or shorter inputs" if rows == 1 else "Set training.microbatch_size below that"
        raise TrainingError(
            f"A pass must fit into the GPU's memory; one of {rows:,} rows does not. {remedy}."
        ) from error
    question(checks.log, "%d rows do not fit into the GPU's memory, so each update now takes smaller passes", rows)
    return -(-rows // 2)


def _draw_seed(ctx: Ctx) -> int:
    return 0 if ctx.rng is None else int(ctx.rng.integers(1 << 63))


def _store(sums: Tensor, grad: Array, first: bool) -> None:
    if first:
        torch.from_numpy(grad[: len(sums)]).copy_(sums)
    else:
        grad[: len(sums)] += to_numpy(sums)


def _release(constants: dict[Any, Any], device: torch.device) -> None:
    constants.clear()
    release_memory(device)
