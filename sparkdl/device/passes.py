"""The state of one forward and backward pass on a device, and how values reach it from the host.

A CUDA graph repeats a pass without running Python. Whatever differs between batches must therefore enter through
`Pass.stage`, which records the host's part of the work as functions that the next batch runs on their own. The rules:

- Never read a tensor on the host, and never let a shape depend on a tensor's values.
- Call `stage` equally often and in the same order for every batch. A staged function uses only its arguments and the
  layer's fields. Sizes that vary go through `round_up`, so that few graphs cover all batches.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.nn.layer import Ctx

Stage = Callable[[Array, Ctx], tuple[Any, ...]]  # from a batch and its context to arrays and hashable values
HALVES = (torch.bfloat16, torch.float16)
MIN_BUCKET = 16
BUCKETS_PER_DOUBLING = 4


def round_up(size: int) -> int:
    """Round a size up by at most a quarter, to one of a few values."""
    step = max(MIN_BUCKET, (1 << max(int(size) - 1, 1).bit_length()) // (2 * BUCKETS_PER_DOUBLING))
    return max(1, -(-int(size) // step)) * step


class Host(NamedTuple):
    """A value on the host, such as columns of the batch, with the function that derives it from any batch.

    Only the shape and the dtype of `value` may influence the pass. Read its contents in `Pass.stage`.
    """

    value: Any
    derive: Callable[[Array, Ctx], Any]

    def map(self, function: Callable[[Any], Any]) -> Host:
        """Apply a cheap function, such as a selection of columns."""
        derive = self.derive
        return Host(function(self.value), lambda x, ctx: function(derive(x, ctx)))


@dataclass(frozen=True)
class HostRows:
    """The input batch, or columns of it, while it is still on the host. It is indexed and reshaped like a tensor."""

    host: Host

    @classmethod
    def from_batch(cls, x: Array) -> HostRows:
        """Wrap the whole input of a network."""
        return cls(Host(x, lambda x, ctx: x))

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, with the rows first."""
        return tuple(self.host.value.shape)

    def __len__(self) -> int:
        return len(self.host.value)

    def __getitem__(self, index: Any) -> HostRows:
        return HostRows(self.host.map(lambda x: x[index]))

    def reshape(self, *shape: int) -> HostRows:
        """Reshape each row. The first size must be the number of rows, which may differ in later batches."""
        return HostRows(self.host.map(lambda x: x.reshape(len(x), *shape[1:])))


type Rows = Tensor | HostRows


@dataclass
class Pass:
    """What the layers of one pass share.

    Attributes:
        device: Where the pass runs.
        dtype: The type of the parameters. Under autocast, activations may have 16 bits.
        ctx: The options of the pass. Its fields that change between steps must be read through `stage_context`.
        has_noise: Whether dropout applies in training. Comparisons with NumPy turn it off.
        pads_outputs: Whether outputs of varying length may be longer than in NumPy, so that fewer graphs are needed.
        supplied: The results of `stages` for this batch, on the device. If None, the pass computes them.
        stages: The host's work, in the order of the calls to `stage`.
        reads_rows: Whether a layer needs the batch on the host, instead of as a tensor.
        buffers: The next values of the buffers, by the ID of their tensors.
        checks: Conditions that the inputs must meet, each with its error message.
        on_host: The names of the layers and losses that have run in NumPy, which rules out a CUDA graph.
        is_capturable: False if a layer has read a tensor, or has waited for other ranks.
        constants: The cached tensors that the pass has used, which its graph must keep alive.
        anchor: A tensor that requires a gradient, so that the backward pass reaches a layer that only has buffers.
    """

    device: torch.device
    dtype: torch.dtype
    ctx: Ctx
    has_noise: bool = True
    pads_outputs: bool = False
    supplied: Iterator[tuple[Any, ...]] | None = None
    stages: list[Stage] = field(default_factory=list)
    reads_rows: bool = False
    buffers: dict[int, Tensor] = field(default_factory=dict)
    checks: list[tuple[Tensor, str]] = field(default_factory=list)
    on_host: list[str] = field(default_factory=list)
    is_capturable: bool = True
    constants: list[Tensor] = field(default_factory=list)
    anchor: Tensor | None = None
    proposals: dict[int, int] = field(default_factory=dict)  # how many values each entry of `buffers` averages

    @property
    def train(self) -> bool:
        """Whether the layers run in training mode."""
        return self.ctx.train

    def tensor(self, x: Rows | Array | Sequence[Any], dtype: torch.dtype | None = None) -> Tensor:
        """Return rows, or an array that is the same for every batch, on the device.

        Floats and rows of pixels get the parameters' type unless `dtype` is set. Floats of 16 bits keep theirs.
        """
        if isinstance(x, HostRows):
            (x,) = self._stage(lambda rows: (rows.astype(np.float64) if rows.dtype.hasobject else rows,), x.host)
            dtype = dtype or (self.dtype if x.dtype == torch.uint8 else None)
        elif not isinstance(x, Tensor):
            array = np.asarray(x)
            x = _upload_constant(array.tobytes(), array.shape, array.dtype, self.device)
            self.constants.append(x)
        is_narrowed = x.is_floating_point() and x.dtype not in HALVES
        return x.to(dtype or (self.dtype if is_narrowed else x.dtype))

    def stage(self, function: Callable[[Array], tuple[Any, ...]], rows: Rows) -> Any:
        """Run NumPy code on the rows, and return its tuple with the arrays replaced by tensors of the same type.

        The tuple may be named. Its other entries must be hashable, and each distinct value costs a graph.
        """
        self.reads_rows = True
        if isinstance(rows, Tensor):  # an earlier layer has computed them
            self.is_capturable = False
            return upload_arrays(function(to_numpy(rows)), self.device)
        return self._stage(function, rows.host)

    def stage_context(self, function: Callable[[Ctx], tuple[Any, ...]]) -> Any:
        """Do as `stage` does, with the step's context, such as its sampled rows."""
        return self._stage(function, Host(self.ctx, lambda x, ctx: ctx))

    def dropout(self, x: Tensor, rate: float) -> Tensor:
        """Zero each element with probability `rate` in training, and scale the others."""
        return F.dropout(x, rate) if rate and self.train and self.has_noise else x

    def disable_autocast(self) -> Any:
        """Return a context manager in which products keep the type of their operands."""
        return torch.autocast("cuda" if self.device.type == "cuda" else "cpu", enabled=False)

    def update_buffer(self, buffer: Tensor, value: Tensor) -> None:
        """Propose the next value of a buffer in the parameters, which itself must not change.

        The proposals of a shared layer's uses are averaged.
        """
        key = id(buffer)
        count = self.proposals[key] = self.proposals.get(key, 0) + 1
        self.buffers[key] = value.detach() if count == 1 else self.buffers[key].lerp(value.detach(), 1 / count)

    def require(self, holds: Tensor, message: str) -> None:
        """Raise InvalidValueError after the pass unless all of `holds` is true. The pass must survive either way."""
        self.checks.append((holds.all(), message))

    def to_indices(self, x: Tensor, size: int | Tensor) -> Tensor:
        """Convert numbers to indices of `size` rows. Invalid ones would end the CUDA context, so they are clamped."""
        indices = x.long().clamp(min=0).clamp(max=size - 1)
        rows = f"0..{size - 1}" if isinstance(size, int) else "the range of their table"
        self.require(indices == x, f"Indices must be integers in {rows}. Encode the values, or enlarge the table.")
        return indices

    def _stage(self, function: Callable[[Any], tuple[Any, ...]], source: Host) -> Any:
        derive = source.derive
        self.stages.append(lambda x, ctx: function(derive(x, ctx)))
        return upload_arrays(function(source.value), self.device) if self.supplied is None else next(self.supplied)


def replace_entries(values: tuple[Any, ...], entries: Sequence[Any]) -> tuple[Any, ...]:
    """Return a tuple of the same type as `values`, which may be named."""
    return getattr(type(values), "_make", tuple)(entries)


def upload_arrays(values: tuple[Any, ...], device: torch.device) -> tuple[Any, ...]:
    """Copy the arrays of a tuple to a device."""
    return replace_entries(values, [upload(v, device) if isinstance(v, np.ndarray) else v for v in values])


def upload(array: Array, device: torch.device) -> Tensor:
    """Copy an array to a device."""
    return torch.from_numpy(np.require(np.asarray(array), requirements=("C", "W"))).to(device, copy=True)


def to_numpy(x: Tensor) -> Array:
    """Wait for a tensor, and return its values. The result may share the memory of a tensor on the CPU."""
    values: Array = x.detach().to("cpu", torch.float32 if x.dtype in HALVES else x.dtype).numpy()
    return values


@functools.lru_cache(maxsize=1024)
def _upload_constant(data: bytes, shape: tuple[int, ...], dtype: np.dtype[Any], device: torch.device) -> Tensor:
    """Copy an array to a device once, because a graph cannot capture a copy from pageable memory."""
    return upload(np.frombuffer(data, dtype).reshape(shape), device)
