"""Asynchronous training of a network whose graph depends on the example (Gaunt et al. 2017, AMPNet, arXiv:1705.09786).

    python examples/dynamic_graphs.py

Shows layers and optimizers without `fit`. A recursive network finds the largest digit in a binary tree. Trees of
different shapes do not form minibatches, so several are in flight instead. Each operator has a thread, exchanges
messages about single tree nodes, and updates its own weights after a number of gradients, without waiting for others.
"""

import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import PriorityQueue, SimpleQueue
from typing import Any

import numpy as np

from sparkdl import nn, optim
from sparkdl.nn import Array

Tree = dict[int, int]  # the digit of each leaf by position. The root is 1, and the children of i are 2 i and 2 i + 1.
STOP, BACKWARD, FORWARD = range(3)  # kinds of message, by priority. Backward messages free memory.
HEAD = 0  # the position of the classifier, above the root
WIDTH = 16
CTX = nn.Ctx(train=True)


def draw_tree(rng: np.random.Generator, position: int = 1) -> Tree:
    """Draw a tree with 1 to 8 leaves."""
    if position >= 8 or rng.random() < 0.4:
        return {position: int(rng.integers(10))}
    return draw_tree(rng, 2 * position) | draw_tree(rng, 2 * position + 1)


class Operator:
    """A layer with its own weights, optimizer and inbox. Only its thread changes them."""

    def __init__(self, layer: nn.Layer, inputs: int, interval: float, rng: np.random.Generator) -> None:
        layout = nn.Layout(layer.declare_params((inputs,)))
        self.layer = layer
        self.params = layout.init(rng, np.float64)
        self.grad = np.zeros_like(self.params)
        self.p = layout.view_by_layer(self.params)
        self.g = layout.view_by_layer(self.grad)
        self.optimizer = optim.Adam(0.02)
        self.state = self.optimizer.init(self.params)
        self.interval = interval
        self.gradients = 0
        self.caches: dict[tuple[int, int], Any] = {}  # by example and position
        self.inbox: PriorityQueue[tuple[int, int, int, Any]] = PriorityQueue()  # kind, example, position, values

    def forward(self, key: tuple[int, int], x: Array) -> Array:
        y, self.caches[key] = self.layer.forward(self.p, x, CTX)
        return y

    def backward(self, key: tuple[int, int], dy: Array) -> Array:
        """Backpropagate with the current weights, which may be newer than those of the forward pass."""
        dx = self.layer.backward(self.p, self.caches.pop(key), dy, self.g, CTX)
        self.gradients += 1
        if self.gradients % self.interval == 0:
            self.optimizer.step(self.params, self.grad / self.interval, self.state, self.optimizer.lr, ())
            self.grad[:] = 0
        return dx


class TreeNetwork:
    """Three operators, each of which updates its weights after `interval` gradients."""

    def __init__(self, interval: float = 16) -> None:
        rng = np.random.default_rng(0)
        hidden = nn.Sequential([nn.Dense(WIDTH), nn.Tanh()])
        self.leaf = Operator(hidden, 10, interval, rng)
        self.branch = Operator(hidden, 2 * WIDTH, interval, rng)
        self.head = Operator(nn.Dense(10), WIDTH, interval, rng)
        self.losses = np.zeros(0)

    def serve(self, operator: Operator, trees: Sequence[Tree], finished: SimpleQueue[Any]) -> None:
        """Handle an operator's messages until STOP. Report each example whose last leaf has its gradient."""
        siblings: dict[tuple[int, int], Array] = {}
        while (message := operator.inbox.get())[0] != STOP:
            kind, example, position, values = message
            tree = trees[example]
            if kind == BACKWARD:
                dx = operator.backward((example, position), values)
                if operator is self.leaf:
                    if not any((example, leaf) in operator.caches for leaf in tree):
                        finished.put(example)
                    continue
                children = [1] if position == HEAD else [2 * position, 2 * position + 1]
                for child, part in zip(children, np.hsplit(dx, len(children)), strict=True):
                    (self.leaf if child in tree else self.branch).inbox.put((BACKWARD, example, child, part))
            elif operator is self.head:
                z = operator.forward((example, HEAD), values)
                loss, _, dz = nn.SoftmaxCrossEntropy()(z, np.array([max(tree.values())]), None)
                self.losses[example] = loss
                operator.inbox.put((BACKWARD, example, HEAD, dz))
            else:
                if operator is self.branch:  # the message is from a child, and the first of the two must wait
                    siblings[example, position] = values
                    if (example, position ^ 1) not in siblings:
                        continue
                    position //= 2
                    values = np.hstack([siblings.pop((example, 2 * position + side)) for side in (0, 1)])
                y = operator.forward((example, position), values)
                (self.head if position == 1 else self.branch).inbox.put((FORWARD, example, position, y))

    def train(self, trees: Sequence[Tree], in_flight: int) -> Array:
        """Train on each tree once, on at most `in_flight` at a time, which bounds the staleness. Return the losses."""
        operators = (self.leaf, self.branch, self.head)
        finished: SimpleQueue[Any] = SimpleQueue()
        self.losses = np.full(len(trees), math.nan)
        with ThreadPoolExecutor(len(operators)) as pool:
            for operator in operators:  # a thread that ends before STOP has failed
                pool.submit(self.serve, operator, trees, finished).add_done_callback(finished.put)
            try:
                for example in range(len(trees) + in_flight):
                    if example >= in_flight and not isinstance(event := finished.get(), int):
                        event.result()
                    for position, digit in trees[example].items() if example < len(trees) else ():
                        self.leaf.inbox.put((FORWARD, example, position, np.eye(10)[[digit]]))
            finally:
                for operator in operators:
                    operator.inbox.put((STOP, 0, 0, None))
        return self.losses


def main(examples: int = 2000) -> None:
    """Train with one tree in flight and with eight."""
    rng = np.random.default_rng(0)
    trees = [draw_tree(rng) for _ in range(examples)]
    for in_flight in (1, 8):
        losses = TreeNetwork().train(trees, in_flight)
        print(f"{in_flight} in flight: loss {losses[:100].mean():.2f} at first, {losses[-100:].mean():.2f} at last")


if __name__ == "__main__":
    main()
