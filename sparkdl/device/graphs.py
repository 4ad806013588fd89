"""CUDA graphs: a function of a few arrays runs eagerly once per shape, and is then captured and replayed."""

from __future__ import annotations

import functools
import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from sparkdl.device.passes import replace_entries
from sparkdl.device.runtime import get_stream, measure_memory, use_exact_float32
from sparkdl.errors import TrainingError

Values = Sequence[tuple[Any, ...]]  # tuples of arrays or tensors, and of hashable values
ALIGNMENT = 256
MAX_GRAPHS = 64
MAX_SEEN = 1024
MAX_REPLAY_ERROR = 0.05  # the order of atomic sums varies, and bfloat16 amplifies that


class _Slot(NamedTuple):
    """The place of an array in a buffer of bytes."""

    start: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def stop(self) -> int:
        return self.start + math.prod(self.shape) * self.dtype.itemsize


class PackedValues(NamedTuple):
    """Arrays in one buffer, which reaches the device in one asynchronous copy.

    Attributes:
        layout: The tuples that held the arrays, with a `_Slot` in the place of each.
        data: The bytes, in pinned memory for a GPU.
    """

    layout: tuple[tuple[Any, ...], ...]
    data: Tensor

    @classmethod
    def pack(cls, values: Values, device: torch.device) -> PackedValues:
        """Copy the arrays among `values` into a buffer. Any thread may call this."""
        placed = []
        layout = []
        size = 0
        for group in values:
            entries = list(group)
            for i, value in enumerate(entries):
                if isinstance(value, np.ndarray):
                    entries[i] = _Slot(size, value.shape, value.dtype)
                    placed.append((size, value))
                    size += -(-value.nbytes // ALIGNMENT) * ALIGNMENT
            layout.append(replace_entries(group, entries))
        data = torch.empty(size, dtype=torch.uint8, pin_memory=device.type == "cuda")
        buffer = data.numpy()
        for start, value in placed:
            buffer[start : start + value.nbytes].view(value.dtype).reshape(value.shape)[...] = value
        return cls(tuple(layout), data)

    def view(self, data: Tensor) -> list[tuple[Any, ...]]:
        """Return the tuples with views of `data`, which is a copy of the buffer."""

        def view_slot(slot: _Slot) -> Tensor:
            return data[slot.start : slot.stop].view(getattr(torch, slot.dtype.name)).view(slot.shape)

        return [replace_entries(g, [view_slot(v) if isinstance(v, _Slot) else v for v in g]) for g in self.layout]


class Outcome(NamedTuple):
    """What a function under `GraphCache` returns.

    Attributes:
        value: Anything. After a replay, its tensors are valid until the next replay of any graph of the cache.
        is_capturable: Whether the function did nothing that a graph cannot repeat.
    """

    value: Any = None
    is_capturable: bool = True


Function = Callable[[list[tuple[Any, ...]]], Outcome]


class _Graph(NamedTuple):
    inputs: Tensor
    replay: Callable[[], Any]
    outcome: Outcome


class GraphCache:
    """The graphs of one worker, which share their memory. On a CPU, every call is eager. Hold the device to use it."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._graphs: dict[Hashable, _Graph] = {}
        self._seen: OrderedDict[Hashable, bool] = OrderedDict()  # whether each earlier call was capturable
        self._pool: Any = None
        self._is_verified = False

    def run(self, name: Hashable, function: Function, packed: PackedValues, written: Tensor | None = None) -> Any:
        """Call a function with the packed values as tensors, and return the value of its `Outcome`.

        Args:
            name: Identifies the function, and whatever else than the values determines its work.
            function: It may change tensors that outlive the cache.
            packed: The function's arguments.
            written: A tensor that the function overwrites, if calling it twice does no harm. The first such graph
                is then compared with an eager call.

        Raises:
            TrainingError: If that comparison fails.
        """
        key = name, packed.layout
        graph = self._graphs.get(key)
        if graph is not None:
            graph.inputs.copy_(packed.data, non_blocking=True)
            graph.replay()
            return graph.outcome.value
        inputs = packed.data.to(self._device, non_blocking=True)
        with use_exact_float32():
            if self._device.type == "cuda" and self._seen.get(key) and len(self._graphs) < MAX_GRAPHS:
                graph = self._graphs[key] = self._capture(functools.partial(function, packed.view(inputs)), inputs)
                if written is not None and not self._is_verified:
                    self._verify(graph, functools.partial(function, packed.view(inputs)), written)
                graph.replay()
                return graph.outcome.value
            outcome = function(packed.view(inputs))
        self._seen[key] = outcome.is_capturable
        if len(self._seen) > MAX_SEEN:
            self._seen.popitem(last=False)
        return outcome.value

    def clear(self) -> None:
        """Drop all graphs and their memory."""
        self._graphs.clear()
        self._seen.clear()
        self._pool = None

    def _capture(self, call: Callable[[], Outcome], inputs: Tensor) -> _Graph:
        """Record a call. `torch.cuda.graph` would also collect garbage, which can take longer than an epoch."""
        if 4 * torch.cuda.memory_reserved(self._device) > measure_memory(self._device)[0]:
            torch.cuda.empty_cache()  # a capture can neither use nor free the blocks of eager calls
        self._pool = self._pool or torch.cuda.graph_pool_handle()
        graph = torch.cuda.CUDAGraph()
        torch.cuda.current_stream().synchronize()
        with torch.cuda.stream(get_stream(self._device, "capture")):
            graph.capture_begin(self._pool, capture_error_mode="thread_local")  # other threads pin batches meanwhile
            try:
                outcome = call()
            finally:
                graph.capture_end()
        torch.cuda.synchronize()
        return _Graph(inputs, graph.replay, outcome)

    def _verify(self, graph: _Graph, call: Callable[[], Outcome], written: Tensor) -> None:
        """Compare a replay with an eager call that draws the same noise."""
        with torch.random.fork_rng([self._device]):
            call()
        expected = written.clone()
        with torch.random.fork_rng([self._device]):
            written.zero_()
            graph.replay()
        error = float((written - expected).norm() / expected.norm())
        if error > MAX_REPLAY_ERROR:
            raise TrainingError(
                f"A step in a CUDA graph must equal an eager step; they differ by {error:.0%} on "
                f'{torch.cuda.get_device_name(self._device)} with PyTorch {torch.__version__}. Use device = "cpu", '
                "and report this fault."
            )
        self._is_verified = True
