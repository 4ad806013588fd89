"""Helpers for pipeline benchmarks: a layer that emulates compute time, and per-process usage records."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, NamedTuple

from sparkdl._base.typing import Array, Shape
from sparkdl.comm.transport.mesh import FullMeshTransport
from sparkdl.nn import Ctx, Grads, Layer, Params
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import ParamSpec

__all__ = ["Observe", "Observed", "Pause", "observed"]


@dataclass(frozen=True)
class Pause(Layer):
    """An identity layer that sleeps, twice as long in the backward pass. The parameter `b` makes it trainable."""

    seconds: float

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"b": ParamSpec((1,), Zeros())}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        time.sleep(self.seconds)
        return x, None

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        time.sleep(2 * self.seconds)
        return dy


class Observed(NamedTuple):
    """A process's peak resident bytes and the bytes it has sent to other ranks."""

    memory: int
    sent: int


@dataclass(frozen=True)
class Observe:
    """A `ProcessBackend` initializer that writes the rank's `Observed` usage to a file on exit.

    `enter` moves the process to its network namespace.
    """

    folder: str
    enter: Callable[[int], None] | None = None

    def __call__(self, rank: int) -> None:
        if self.enter is not None:
            self.enter(rank)
        isend, sent = FullMeshTransport.isend, [0]

        def counting(mesh: FullMeshTransport, peer: int, tag: int, buf: Any) -> Any:
            sent[0] += buf.nbytes
            return isend(mesh, peer, tag, buf)

        FullMeshTransport.isend = counting  # type: ignore[method-assign]
        path = Path(self.folder) / str(rank)
        Finalize(None, lambda: path.write_text(f"{high_water()} {sent[0]}"), exitpriority=0)


def observed(folder: str) -> list[Observed]:
    """Read the usage records that the ranks wrote."""
    return [Observed(*map(int, path.read_text().split())) for path in Path(folder).iterdir()]


def high_water() -> int:
    """Return this process's peak resident bytes, including the interpreter and mapped pages."""
    lines = Path(f"/proc/{os.getpid()}/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))
