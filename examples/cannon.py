"""Cannon's algorithm for a dense layer on a square grid of ranks (Cannon 1969; Ericson and Mbuvha 2017).

    python examples/cannon.py

Shows point-to-point messages and subgroups. Rank (i, j) of a q x q grid holds block (i, j) of every matrix: inputs,
weights, outputs and gradients. No matrix is ever replicated, but the weights travel in every step.
"""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq

from sparkdl import nn, optim
from sparkdl.comm import MeteredTransport, Transport, allreduce, in_process_group
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.nn import Array, Grads, Params, Shape

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"


def send_and_receive(comm: Transport, block: Array, to: int, source: int) -> Array:
    """Send a block to one rank, and return the block of the same shape from another."""
    if to == comm.rank:
        return block
    received = np.empty(block.shape, block.dtype)
    send = comm.isend(to, 0, block.flatten())
    comm.recv(source, 0, received.reshape(-1))
    send.wait()  # only now, because the receiver may itself be sending
    return received


def shift(ring: Transport, block: Array, distance: int) -> Array:
    """Pass the blocks `distance` places toward rank 0, cyclically."""
    return send_and_receive(ring, block, (ring.rank - distance) % ring.size, (ring.rank + distance) % ring.size)


class Grid:
    """One rank's place (i, j) in a q x q grid, with transports along its row and its column."""

    def __init__(self, comm: Transport) -> None:
        self.q = math.isqrt(comm.size)
        if self.q**2 != comm.size:
            raise ValueError(f"Cannon's algorithm needs a square number of ranks; got {comm.size}.")
        self.comm = comm
        self.i, self.j = divmod(comm.rank, self.q)
        self.row = Subgroup(comm, range(self.i * self.q, (self.i + 1) * self.q))
        self.column = Subgroup(comm, range(self.j, comm.size, self.q))

    def take_block(self, matrix: Array) -> Array:
        """Return this rank's block of a whole matrix, which is padded with zeros to a multiple of q."""
        padded = np.pad(matrix, [(0, -side % self.q) for side in matrix.shape])
        block: Array = np.hsplit(np.vsplit(padded, self.q)[self.i], self.q)[self.j]
        return block

    def transpose(self, a: Array) -> Array:
        """Return this rank's block of the transposed matrix."""
        mirror = self.j * self.q + self.i
        return send_and_receive(self.comm, a, mirror, mirror).T

    def multiply(self, a: Array, b: Array) -> Array:
        """Return this rank's block of the product A B. In round t it holds A[i, k] and B[k, j], k = i + j + t mod q."""
        a = shift(self.row, a, self.i)
        b = shift(self.column, b, self.j)
        product: Array = a @ b
        for _ in range(self.q - 1):
            a = shift(self.row, a, 1)
            b = shift(self.column, b, 1)
            product += a @ b
        return product


@dataclass(frozen=True)
class CannonDense(nn.Layer):
    """y = x W + b in blocks: x (N / q, D / q), W (D / q, units / q), y (N / q, units / q). Units are rounded up."""

    units: int
    grid: Grid

    def out_shape(self, in_shape: Shape) -> Shape:
        return (math.ceil(self.units / self.grid.q),)

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        return nn.Dense(self.out_shape(in_shape)[0]).declare_params(in_shape)

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Array]:
        return self.grid.multiply(x, p["W"]) + p["b"], x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: nn.Ctx) -> Array:
        g["W"] += self.grid.multiply(self.grid.transpose(cache), dy)
        db = dy.sum(axis=0)
        allreduce(self.grid.column, db)  # the ranks of a column hold copies of one part of b
        g["b"] += db
        return self.grid.multiply(dy, self.grid.transpose(p["W"])) if ctx.dx else dy


def read_digits(split: str) -> tuple[Array, Array]:
    """Return the pixels (N, 64) and the labels (N,)."""
    table = pq.read_table(DIGITS / f"{split}.parquet")
    return np.stack(table["pixels"].to_numpy()) / 16, table["label"].to_numpy()


def train(steps: int, comm: Transport) -> Array:
    """Run one rank, and return its block of the test logits."""
    with comm:
        grid = Grid(comm)
        x, y = read_digits("train")
        net = nn.Sequential([CannonDense(64, grid), nn.ReLU(), CannonDense(10, grid)])
        # One sigmoid per class, because a softmax would need the logits of a whole row of the grid.
        model = nn.Model(net, nn.BinaryCrossEntropy(), grid.take_block(x).shape[1:])
        params = model.init(np.random.default_rng((0, comm.rank)))
        adam = optim.Adam(0.01)
        state = adam.init(params)
        for batch in np.random.default_rng(1).integers(len(x), size=(steps, 32 * grid.q)):
            gradient = np.zeros_like(params)
            targets = grid.take_block(np.eye(10)[y[batch]])
            model.accumulate_gradients(params, gradient, grid.take_block(x[batch]), targets, None, nn.Ctx(train=True))
            adam.step(params, gradient / len(batch), state, adam.lr, model.layout.trainable_segments)
        return model.forward(params, grid.take_block(read_digits("test")[0]), nn.Ctx())[0]


def main(steps: int = 400, side: int = 2) -> None:
    """Train with one thread per block."""
    ranks = [MeteredTransport(comm) for comm in in_process_group(side**2)]
    with ThreadPoolExecutor(len(ranks)) as pool:
        blocks = list(pool.map(partial(train, steps), ranks))
    labels = read_digits("test")[1]
    logits = np.block([blocks[i * side : (i + 1) * side] for i in range(side)])[: len(labels), :10]
    accuracy = np.mean(logits.argmax(axis=1) == labels)
    print(f"test accuracy {accuracy:.3f}; kB sent by each rank: {[comm.sent_bytes // 1000 for comm in ranks]}")


if __name__ == "__main__":
    main()
