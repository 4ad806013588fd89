"""A network's outputs on a device, for any number of threads.

A thread prepares its batch in pinned memory, holds the device only to queue the pass, and then waits for that pass
alone. The device thus computes while the other threads prepare, upload and decode theirs.
"""

from __future__ import annotations

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.device_jobs import is_in_task
from sparkdl._base.inputs import concatenate_padded
from sparkdl._base.typing import Array
from sparkdl.device.graphs import GraphCache, Outcome, PackedValues
from sparkdl.device.network import DeviceNetwork
from sparkdl.device.passes import MIN_BUCKET, HostRows, Stage, round_up, upload
from sparkdl.device.runtime import get_stream, hold_device, measure_memory, release_memory
from sparkdl.device.transformer.attention import has_flash_kernel
from sparkdl.device.transformer.blocks import get_head_size
from sparkdl.device.transformer.models import _count_positions
from sparkdl.errors import InvalidRowError, SparkdlError
from sparkdl.nn.containers.sequential import Container, iter_layers
from sparkdl.nn.layer import Ctx
from sparkdl.nn.layers.packed_transformer import PackedTransformer

log = logging.getLogger(__name__)

ACTIVATION_SHARE = 0.2  # of the process's share of the memory
MAX_ROWS = 65_536
MIN_FLOAT16_WORK = 2e7  # operations per row; a cheaper network waits for its rows anyway
CHECKED_ROWS = 64
MIN_CHECKED_ROWS = 16  # until a call has as many, the passes run in float32
TOLERANCE = 0.002  # of a probability, or of an output relative to the norm of a row
MARGIN = 2  # between the largest error of the checked rows and that of any row
IDLE_S = 10.0  # after which a job counts as ended
INFERENCE = Ctx(keep=False)


class _Passes:
    """The passes of a network in one precision."""

    def __init__(self, network: DeviceNetwork, flat: Tensor, graphs: GraphCache) -> None:
        self.network = network
        self._graphs = graphs
        self._p = network.bind(flat)[0]
        self._stages: dict[Any, list[Stage] | None] = {}  # by the batch's size; None if no graph can hold the pass

    def queue(self, x: Array) -> Callable[[], Array]:
        """Start a pass, and return the function that waits for its outputs."""
        device = self.network.device
        rows = len(x)
        size = round_up(rows) if rows > MIN_BUCKET else 1 << (rows - 1).bit_length()
        if size > rows and None not in self._stages.values():
            x = np.concatenate([x, x[np.full(size - rows, -1)]])
        key = len(x), x.dtype
        with hold_device(device):
            if key not in self._stages:  # the first pass of a size records the host's work
                self._stages[key], results = self._run(key, x, PackedValues.pack([], device), False)
                return self._download(results, rows)
        stages = self._stages[key]
        packed = PackedValues.pack([stage(x, INFERENCE) for stage in stages or ()], device)
        with hold_device(device):
            return self._download(self._run(key, x, _upload_aside(packed, device), stages is not None)[1], rows)

    def _run(self, key: Any, x: Array, packed: PackedValues, is_staged: bool) -> Any:
        def run_pass(values: list[Any]) -> Outcome:
            c = self.network.start_pass(INFERENCE, supplied=iter(values) if is_staged else None)
            with torch.no_grad():
                z = self.network.forward(self._p, HostRows.from_batch(x), c)
            holds = torch.stack([holds for holds, _ in c.checks]) if c.checks else z.new_ones(0, dtype=torch.bool)
            results = z, holds, [message for _, message in c.checks], c.constants  # a graph needs its constants
            return Outcome((c.stages if c.is_capturable else None, results), c.is_capturable and is_staged)

        return self._graphs.run((self.network.product_dtype, key, is_staged), run_pass, packed)

    def _download(self, results: Any, rows: int) -> Callable[[], Array]:
        z, holds, messages, _ = results
        done = torch.cuda.Event(blocking=True) if z.is_cuda else None
        z, holds = (each.to("cpu", non_blocking=True) for each in (z[:rows].contiguous(), holds))
        if done is not None:
            done.record()

        def wait() -> Array:
            if done is not None:
                done.synchronize()
            if not (flags := holds.numpy()).all():
                raise InvalidRowError(messages[int(flags.argmin())])
            return np.array(z.numpy())  # frees the pinned memory

        return wait


class DeviceScorer:
    """A network with its weights on a device. An idle scorer keeps only the weights, and not even those in Spark.

    Args:
        network: The network in the precision that its model asks for.
        flat: Its parameters.
        share: The process's fraction of the device's memory.
        allows_float16: Whether float16 applies if it keeps the answers.
    """

    def __init__(self, network: DeviceNetwork, flat: Tensor, share: float, allows_float16: bool) -> None:
        self._network = network
        self._flat: Tensor | None = flat
        self._is_in_task = is_in_task()  # a Spark worker keeps its models after their jobs
        self._graphs = GraphCache(network.device)
        self._passes: dict[bool, _Passes] = {}  # by whether they use float16
        self._used: float | None = None  # when the last pass started, or None while idle
        self._check_lock = threading.Lock()
        model = network.model
        may_round = allows_float16 and network.product_dtype == torch.float32
        # The largest error of float16, None until it is known, and infinite if the passes do without it.
        self._error = None if may_round and model.net.estimate_cost(model.in_shape).work >= MIN_FLOAT16_WORK else np.inf
        leaves = [pair for pair in iter_layers(model.net, model.in_shape) if not isinstance(pair[0], Container)]
        self._text_encoders = [each for each, _ in leaves if each.skips_padding and isinstance(each, PackedTransformer)]
        free, total = measure_memory(network.device)
        row_bytes = flat.itemsize * max((_count_live_values(*pair) for pair in leaves), default=1)
        self._capacity = ACTIVATION_SHARE * min(free, share * total) / row_bytes  # in rows of the full length

    @property
    def uses_float16(self) -> bool:
        """Whether the check has allowed float16."""
        return self._error is not None and self._error < np.inf

    def predict(self, params: Array, x: Array) -> Array:
        """Return the raw outputs for at least one row. `params` must equal the scorer's parameters."""
        x = x if x.dtype == np.uint8 else self._network.model.cast_input(x, params.dtype)
        with self._check_lock:
            if self._error is None and len(x) >= MIN_CHECKED_ROWS:
                self._error = self._measure_float16(params, x[:: max(1, len(x) // CHECKED_ROWS)][:CHECKED_ROWS])
        if not self.uses_float16:
            return self._predict(params, x, False)
        z = self._predict(params, x, True)
        if (is_doubtful := self._find_doubtful_rows(x, z, self._error)).any():
            z = concatenate_padded([z, self._predict(params, x[is_doubtful], False)])
            z[: len(x)][is_doubtful] = z[len(x) :]
        return z[: len(x)]

    def _measure_float16(self, params: Array, x: Array) -> float:
        """Return the largest error of the raw outputs in float16, or infinity if that changes the answers."""
        exact = self._predict(params, x, False)
        try:
            rounded = self._predict(params, x, True)
        except RuntimeError as failure:  # such as a mask of -1e9, which PyTorch refuses to convert
            if "CUDA error" in str(failure):
                raise
            rounded = np.full(exact.shape, np.nan)
        loss = self._network.model.loss
        with np.errstate(all="ignore"):
            error = float(np.abs(rounded - exact).max(initial=0))
            if loss.from_logits:
                is_allowed = np.isfinite(error) and self._find_doubtful_rows(x, rounded, error).mean() <= 0.5
            else:
                pairs = (rounded, exact), (loss.to_predictions(rounded), loss.to_predictions(exact))
                is_allowed = all(MARGIN * np.abs(a - b).max() <= TOLERANCE * _measure_rows(b) for a, b in pairs)
        log.info("float16 changes the outputs by %.2g, and is %s", error, "used" if is_allowed else "not used")
        if not is_allowed:
            with hold_device(self._network.device):
                self._graphs.clear()
                self._passes.pop(True, None)
        return error if is_allowed else np.inf

    def _find_doubtful_rows(self, x: Array, z: Array, error: Any) -> Array:
        """Mark the rows that have overflowed, or whose probabilities an error of their logits could move too far."""
        is_doubtful = ~np.isfinite(z).reshape(len(z), -1).all(axis=1)
        model = self._network.model
        shift = 2 * MARGIN * error  # of the difference of two logits, which moves a probability by p (1 - p) times that
        if model.loss.from_logits and shift / 4 > TOLERANCE:
            with np.errstate(all="ignore"):
                p = model.loss.to_predictions(z)
            if model.net.has_varying_outputs:
                p[np.arange(p.shape[1]) >= model.net.measure_outputs(x)[:, None]] = 0
            is_doubtful |= (p * (1 - p)).reshape(len(z), -1).max(axis=1) * shift > TOLERANCE
        return np.asarray(is_doubtful)

    def _predict(self, params: Array, x: Array, is_float16: bool) -> Array:
        """Run passes that fit into the memory. Each is queued before the previous one is read."""
        while True:
            passes = self._open(params, is_float16)
            parts, batches, waits = [], [], []
            try:
                for batch in self._divide(x, passes.network.product_dtype):
                    batches.append(batch)
                    waits.append(passes.queue(x[batch]))
                    if len(waits) > 1:
                        parts.append(waits.pop(0)())
                parts.append(waits.pop()())
                break
            except torch.OutOfMemoryError as error:
                self._shrink(x[batches[-1]], error.with_traceback(None))  # whose frames hold the activations
        z = parts[0] if len(parts) == 1 else concatenate_padded(parts)
        return z if isinstance(batches[0], slice) else z[np.argsort(np.concatenate(batches))]

    def _divide(self, x: Array, dtype: torch.dtype) -> Iterator[Any]:
        """Yield the rows of each pass. Where attention pads its sequences, those of a pass have similar lengths."""
        sizes = self._measure_sizes(x)
        is_padded = any(
            net.relative_bias or net.distance_buckets or not has_flash_kernel(self._network.device, dtype, head)
            for net, head in ((net, get_head_size(net)) for net in self._text_encoders)
        )
        order = np.argsort(-sizes, kind="stable") if is_padded else np.arange(len(x))
        sizes = 2 ** np.ceil(np.log2(sizes[order])) if is_padded else sizes
        start = 0
        while start < len(x):
            rest = sizes[start : start + MAX_ROWS]
            fits = (rest.cumsum() <= self._capacity) & ((rest >= rest[0] / 2) | (not is_padded))
            count = len(rest) if fits.all() else max(1, int(fits.argmin()))
            if count < len(x) - start and (unit := 1 << max(0, count.bit_length() - 3)) > 1:
                count -= count % unit  # a size that needs no padding, and of which there are few
            rows = slice(start, start + count)
            # The shortest text comes last, because copies of it pad the pass.
            yield order[rows][np.argsort(-rest[:count], kind="stable")] if self._text_encoders else rows
            start += count

    def _measure_sizes(self, x: Array) -> Array:
        """Return each row's tokens as a fraction of the full length."""
        if not self._text_encoders or x.dtype.hasobject or x.ndim != 2:
            return np.ones(len(x))
        return np.asarray(np.maximum((x != 0).sum(axis=1), MIN_BUCKET) / x.shape[1])

    def _shrink(self, x: Array, error: BaseException) -> None:
        """Halve the passes after the rows x did not fit. A single row gets one more try with all the memory."""
        size = self._measure_sizes(x).sum()
        if len(x) == 1 and self._capacity < size / 2:
            raise SparkdlError(
                f"A row must fit into the memory of {self._network.device}; one does not. Run fewer tasks on each GPU, "
                'shorten the inputs, or call with_device("cpu").'
            ) from error
        self._capacity = min(self._capacity, size / (2 if len(x) > 1 else 4))
        self._release(keeps_weights=True)

    def _open(self, params: Array, is_float16: bool) -> _Passes:
        device = self._network.device
        with hold_device(device):
            if self._used is None:
                watch_idleness(self, device)
            self._used = time.monotonic()
            if self._flat is None:
                self._flat = upload(params, device)
            if is_float16 not in self._passes:
                network = replace(self._network, is_float16=True, constants={}) if is_float16 else self._network
                self._passes[is_float16] = _Passes(network, self._flat, self._graphs)
            return self._passes[is_float16]

    def _release(self, keeps_weights: bool) -> None:
        with hold_device(self._network.device):
            self._graphs.clear()
            if not keeps_weights:
                self._flat = None
                self._passes.clear()
                self._graphs = GraphCache(self._network.device)  # a late pass must not capture the old weights in it
                self._network = replace(self._network, constants={})
        release_memory(self._network.device)

    def release_if_idle(self) -> bool:
        """Free the memory if no pass has started for `IDLE_S`, and return whether that was so."""
        with hold_device(self._network.device):
            if self._used is not None and time.monotonic() - self._used < IDLE_S:
                return False
            self._used = None
            self._release(keeps_weights=not self._is_in_task)
            return True


def watch_idleness(owner: Any, device: torch.device) -> None:
    """On a GPU, call `owner.release_if_idle` from time to time, until that succeeds or the owner is gone."""
    if device.type == "cuda":
        arguments = weakref.ref(owner), device
        threading.Thread(target=_release_when_idle, args=arguments, name="sparkdl-idle", daemon=True).start()


def _release_when_idle(reference: weakref.ref[Any], device: torch.device) -> None:
    while (scorer := reference()) is not None and not scorer.release_if_idle():
        del scorer
        time.sleep(IDLE_S / 4)
    release_memory(device)


def _upload_aside(packed: PackedValues, device: torch.device) -> PackedValues:
    """Copy a batch on a stream of its own, while the device still computes the previous one."""
    if device.type != "cuda" or not len(packed.data):
        return packed
    with torch.cuda.stream(stream := get_stream(device, "copy")):
        data = packed.data.to(device, non_blocking=True)
    torch.cuda.current_stream().wait_stream(stream)
    data.record_stream(torch.cuda.current_stream())
    return packed._replace(data=data)


def _count_live_values(layer: Any, shape: Any) -> float:
    """Estimate how many values of one row exist at once while a layer runs."""
    if isinstance(layer, PackedTransformer):
        tokens = _count_positions(layer, HostRows.from_batch(np.empty((0, *shape))))
        return float(math.prod(shape) + layer.count_activations(tokens) / max(1, layer.depth))
    cost = layer.estimate_cost(shape)
    return float(max(1, 2 * math.prod(shape), 2 * (cost.moved - cost.parameters)))


def _measure_rows(y: Array) -> float:
    """Return the root mean square of the norms along the last axis."""
    return float(np.sqrt(np.square(y, dtype=float).sum() / max(1, math.prod(y.shape[:-1] or y.shape))))
