"""The algorithms' arguments: a worker's gradient, an update, a broadcast, a tree sum, and messages between workers.

Weights and gradients are flat vectors. A gradient is a sum over rows that carries its row count, so adding two
gradients needs no weights. The update divides the sum once. A worker's index, from 0 to `size` - 1, is its `rank`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

from sparkdl._base.typing import Array

Stats = TypeVar("Stats")

Gradient = Any
"""A vector of gradient sums, together with the number of rows in them."""

ComputeGradient = Callable[[], Gradient]
"""Run the forward and the backward pass on this worker's rows of the step's minibatch."""

Update = Callable[[Gradient], Stats]
"""Divide a summed gradient by its row count, run the optimizer step in place, and return the step's statistics."""

Broadcast = Callable[[Array], AbstractContextManager[Any]]
"""Send weights from the driver to the executors. The context yields a reference to the weights, and then frees them."""

TreeSum = Callable[[Callable[..., Gradient]], Gradient]
"""Call a function on every partition, and return the sum of the results to the driver."""

SumGradients = Callable[[Gradient], Gradient]
"""Return the sum of all workers' gradients to every worker."""

AllReduce = Callable[[Array], None]
"""Sum a vector over all workers, in place."""

Exchange = Callable[[], None]
"""Combine this worker's weights with those of other workers, in place."""

Topology = Callable[[int, int, int], tuple[Sequence[int], Sequence[int]]]
"""Given the number of a gossip exchange, a rank and the size, return the targets and the sources of that rank."""

ReceiveMode = Literal["copy", "reduce", "merge"]


class Transport(Protocol):
    """Ordered messages between two workers."""

    def isend(self, peer: int, tag: int, buf: Array) -> Any:
        """Start sending `buf`, and return an object whose `wait` blocks until the send is complete."""

    def recv(self, peer: int, tag: int, out: Array) -> None:
        """Wait for the peer's next message, and copy the message into `out`."""


class Send(NamedTuple):
    """An instruction to send elements [start, stop) of the vector to the rank `peer`."""

    peer: int
    start: int
    stop: int


class Recv(NamedTuple):
    """An instruction to receive elements [start, stop) of the vector from the rank `peer`.

    `how` = "copy" overwrites the local elements, and "reduce" applies op(local, incoming) on arrival. "merge" waits for
    the step's sends and then applies op(lower rank's data, higher rank's data), so two ranks that exchange the same
    slice get bitwise identical results. For gradients, op is addition.
    """

    peer: int
    start: int
    stop: int
    how: ReceiveMode = "copy"


class ScheduleStep(NamedTuple):
    """One step of a collective algorithm: the sends and the ordered receives that a rank performs concurrently.

    A receive may target elements that are being sent only in "merge" mode, which waits for the sends to finish. Two
    receives may target the same elements only if both use "reduce" mode or both use "merge" mode (see `Recv`).
    """

    sends: tuple[Send, ...] = ()
    recvs: tuple[Recv, ...] = ()

    @property
    def messages(self) -> list[Send | Recv]:
        """The step's sends, followed by its receives."""
        return [*self.sends, *self.recvs]
