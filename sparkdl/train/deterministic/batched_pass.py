"""One batched forward and backward pass for several virtual workers (fixed slices of a minibatch).

Matrix products over few rows are slow, so dense layers, convolutions and layers without rounding process the rows of
all virtual workers at once. Stochastic layers, layers with batch statistics and parameter gradients are computed per
virtual worker. Every result is bitwise independent of how many virtual workers share the pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.blas import batch_invariant_matmul
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.nn import Conv2D, Ctx, Dense, Layer, Model, Sequential
from sparkdl.nn.containers.fusion import EXACT
from sparkdl.nn.containers.sequential import run_backward, run_forward
from sparkdl.nn.gradients import (
    Gradients,
    LazilyZeroedGradient,
    add_product_to_gradient,
    needs_gradient,
    zero_untouched_gradients,
)
from sparkdl.nn.layers.dense import flatten_leading_axes
from sparkdl.train.deterministic.tree_sum import Subtree, TreeSum

ROW_WISE_LAYERS = (Dense, Conv2D)  # layers with parameters whose output rows are independent
BATCH_INVARIANT_ALGORITHMS = ("im2row", "direct", "winograd2", "winograd4", "unpadded", "amx")  # of convolutions
BLOCK = 128  # weight rows per block, sized so that partial gradients stay in cache

LossGradientFunction = Callable[[Array], Array]  # maps a virtual worker's outputs to the loss gradient


class VirtualWorkerBatch(NamedTuple):
    """The inputs, layer context and loss gradient function of one virtual worker.

    A virtual worker is a fixed slice of each minibatch that does not depend on the number of real workers.
    """

    number: int
    x: Array
    ctx: Ctx
    judge: LossGradientFunction


class BatchedForwardBackward:
    """Runs the forward and backward passes of several virtual workers as one batch.

    Virtual workers are fixed slices of the minibatch that make results independent of the real worker count. There are
    `count` in total, each with at most `rows` rows.
    """

    def __init__(self, model: Model, count: int, rows: int) -> None:
        assert isinstance(model.net, Sequential)
        self.model = model
        self.count = count
        self._rows = rows
        self.named = list(model.net.fused_layers.named)
        self._batch_invariant: dict[int, bool] = {}  # by layer index

    @staticmethod
    def is_batching_faster(model: Model, dtype: str) -> bool:
        """Return whether it is faster to process several slices of a minibatch in one pass than separately.

        That requires compiled kernels and a Sequential network dominated by Dense and Conv2D layers.
        """
        if not isinstance(model.net, Sequential) or not are_kernels_enabled(dtype):
            return False
        children = model.net.children(model.in_shape)
        works = [(layer, layer.estimate_cost(shape).work) for _, layer, shape in children]
        row_wise = sum(work for layer, work in works if isinstance(layer, ROW_WISE_LAYERS))
        return 2 * row_wise > sum(work for _, work in works)

    def compute_gradient_sums(
        self, params: Array, parts: Sequence[VirtualWorkerBatch], held: Sequence[int], sums: Mapping[Subtree, Array]
    ) -> None:
        """Run the forward and backward pass of this process's virtual workers, and write out their gradient sums.

        A virtual worker is a fixed slice of each minibatch that does not depend on the number of real workers.

        Args:
            params: Flat parameter vector of the full model.
            parts: Inputs of each local virtual worker that has rows in this minibatch.
            held: Indices of all local virtual workers.
            sums: Output buffers, one for each subtree of the fixed binary tree in which gradients are added.
        """
        layout = self.model.layout
        if not parts:
            for vec in sums.values():
                vec[: layout.size] = 0
            return
        trees = {subtree: layout.view_by_layer(vec) for subtree, vec in sums.items()}
        _ForwardBackwardPass(self, params, parts, held, trees).run()

    def get_layer_with_pinned_conv_algorithm(self, place: int, shape: Shape, dtype: str) -> Layer:
        """Return the network's layer at index `place`. A convolution is pinned to one algorithm.

        Pinning keeps floating-point rounding independent of how many rows are processed together.
        """
        name, layer = self.named[place]
        if isinstance(layer, Conv2D):
            layer = layer.with_fixed_algorithm((self._rows, *shape), dtype)
            self.named[place] = name, layer
        return layer

    def is_batch_invariant(self, place: int, layer: Layer, p: Any, x: Array, rows: Sequence[slice]) -> bool:
        """Return whether a layer gives bitwise identical results for rows processed together and separately.

        `place` is the layer's index in the network, and `rows` holds each virtual worker's slice of x.
        Each layer is tested once on random data, and the answer is cached.
        """
        if isinstance(layer, Conv2D) and layer.algorithm not in BATCH_INVARIANT_ALGORITHMS:
            return False
        if len(rows) == 1:
            return True
        if place not in self._batch_invariant:
            self._batch_invariant[place] = _probe_batch_invariance(layer, p, x[: rows[1].stop], rows[:2])
        return self._batch_invariant[place]


class _PerWorkerActivations(list[Any]):
    """A layer's saved forward activations, with one entry for each minibatch slice that ran separately."""


class _ForwardBackwardPass:
    """The activations and gradient buffers of one forward and backward pass over several minibatch slices."""

    def __init__(
        self,
        batched_pass: BatchedForwardBackward,
        params: Array,
        parts: Sequence[VirtualWorkerBatch],
        held: Sequence[int],
        sums: Mapping[Subtree, Any],
    ) -> None:
        self.batched_pass = batched_pass
        self.parts = parts
        self.held = held
        self.count = batched_pass.count
        self.p = batched_pass.model.layout.view_by_layer(params)
        self.dtype = params.dtype
        ends = np.cumsum([0, *(len(part.x) for part in parts)]).tolist()
        self.rows = [slice(*pair) for pair in pairwise(ends)]
        self.sums = {index << level: tree for (level, index), tree in sums.items()}  # by first virtual worker
        self.caches: list[Any] = []  # by layer

    def run(self) -> None:
        model = self.batched_pass.model
        with model.use_arithmetic():
            z = self._forward(model.cast_input(np.concatenate([part.x for part in self.parts]), self.dtype))
        dz = np.concatenate([part.judge(z[at]) for part, at in zip(self.parts, self.rows, strict=True)])
        with model.use_arithmetic():
            self._backward(dz.astype(self.dtype, copy=False))

    def _forward(self, x: Array) -> Array:
        for place, (name, _) in enumerate(self.batched_pass.named):
            layer = self.batched_pass.get_layer_with_pinned_conv_algorithm(place, x.shape[1:], self.dtype.str)
            p = self.p.get(name, {})
            by_rows = isinstance(layer, ROW_WISE_LAYERS)
            with batch_invariant_matmul() if by_rows else nullcontext():
                if isinstance(layer, EXACT) or (
                    by_rows and self.batched_pass.is_batch_invariant(place, layer, p, x, self.rows)
                ):
                    x, cache = run_forward(layer, p, x, self.parts[0].ctx.for_sublayer(name))
                    self.caches.append(cache)
                    continue
                assigned = zip(self.parts, self.rows, strict=True)
                results = [run_forward(layer, p, x[at], part.ctx.for_sublayer(name)) for part, at in assigned]
            x = np.concatenate([y for y, _ in results])
            self.caches.append(_PerWorkerActivations([cache for _, cache in results]))
        return x

    def _backward(self, dy: Array) -> None:
        named = self.batched_pass.named
        like = next(iter(self.sums.values()))
        # Backpropagation stops at the first trainable layer, whose input gradient is not needed.
        trained = (i for i, (name, _) in enumerate(named) if needs_gradient(Gradients(like.get(name, {}))))
        first = next(trained, len(named))
        for place in reversed(range(first, len(named))):
            name, layer = named[place]
            p = self.p.get(name, {})
            cache = self.caches.pop()
            dx = place > first
            if isinstance(layer, ROW_WISE_LAYERS):
                is_split = isinstance(cache, _PerWorkerActivations)
                each = cache if is_split else [_slice_saved_activations(cache, at) for at in self.rows]
                if isinstance(layer, Dense):
                    self._sum_dense_gradients(name, each, dy)
                else:
                    self._backward_per_virtual_worker(name, layer, p, each, dy, False)
                if dx:
                    with batch_invariant_matmul():
                        dy = self._compute_input_gradient(name, layer, p, cache, dy)
            elif isinstance(cache, _PerWorkerActivations):
                dy = self._backward_per_virtual_worker(name, layer, p, cache, dy, dx)
            else:
                dy = self._compute_input_gradient(name, layer, p, cache, dy)

    def _compute_input_gradient(self, name: str, layer: Layer, p: Any, cache: Any, dy: Array) -> Array:
        """Compute a layer's input gradient without its parameter gradients."""
        none = _make_frozen_gradient_placeholders(p)
        ctx = self.parts[0].ctx.for_sublayer(name)
        if not isinstance(cache, _PerWorkerActivations):
            return run_backward(layer, p, cache, dy, none, ctx)
        parts = zip(cache, self.rows, strict=True)
        return np.concatenate([run_backward(layer, p, own, dy[at], none, ctx) for own, at in parts])

    def _backward_per_virtual_worker(
        self, name: str, layer: Layer, p: Any, caches: Sequence[Any], dy: Array, dx: bool
    ) -> Array:
        """Backpropagate through a layer separately for each minibatch slice, and sum the parameter gradients."""
        results: list[Array] = []

        def backpropagate_slice(slice_index: int, g: Any) -> None:
            part = self.parts[slice_index]
            places = Gradients(g)
            ctx = replace(part.ctx.for_sublayer(name), dx=dx)
            results.append(run_backward(layer, p, caches[slice_index], dy[self.rows[slice_index]], places, ctx))
            zero_untouched_gradients(places)

        if p:
            sums = {first: tree[name] for first, tree in self.sums.items()}
            self._sum_gradients_in_tree_order(sums, backpropagate_slice)
        else:
            for i in range(len(self.parts)):
                backpropagate_slice(i, {})
        return np.concatenate(results) if dx else dy

    def _sum_dense_gradients(self, name: str, inputs: Sequence[Array], dy: Array) -> None:
        """Sum a dense layer's parameter gradients, one block of weight rows at a time."""
        own = {first: tree[name] for first, tree in self.sums.items()}
        like = next(iter(own.values()))
        if "b" in like:

            def write_bias_gradient(slice_index: int, g: Any) -> None:
                _sum_rows_into(g["b"], dy[self.rows[slice_index]])

            bias_sums = {first: {"b": each["b"]} for first, each in own.items()}
            self._sum_gradients_in_tree_order(bias_sums, write_bias_gradient)
        if not like["W"].flags.writeable:
            return
        for at in range(0, len(like["W"]), BLOCK):
            block = slice(at, at + BLOCK)

            def write_weight_gradient(slice_index: int, g: Any, block: slice = block) -> None:
                x_block = flatten_leading_axes(inputs[slice_index])[:, block]
                dy_rows = flatten_leading_axes(dy[self.rows[slice_index]])
                add_product_to_gradient(LazilyZeroedGradient(g["W"]), x_block.T, dy_rows)

            weight_sums = {first: {"W": each["W"][block]} for first, each in own.items()}
            self._sum_gradients_in_tree_order(weight_sums, write_weight_gradient)

    def _sum_gradients_in_tree_order(
        self, output_buffers: Mapping[int, Any], write_gradient: Callable[[int, Any], None]
    ) -> None:
        """Sum the gradients of the minibatch slices in a fixed binary tree order, so that rounding is reproducible.

        `write_gradient(i, g)` must write the gradient of slice i into the buffers g.
        """
        tree = TreeSum(self.count)
        at = {part.number: i for i, part in enumerate(self.parts)}
        like = next(iter(output_buffers.values()))
        for number in self.held:
            g = output_buffers[number] if number in output_buffers else _allocate_gradient_buffers(like)
            arrays = tuple(_iter_writable_gradients(g))
            if number in at:
                write_gradient(at[number], g)
            else:
                for array in arrays:
                    array[...] = 0
            tree.add((0, number), arrays)


def _slice_saved_activations(cache: Any, rows: slice) -> Any:
    """Select rows from the forward cache of a dense layer or a convolution."""
    return cache[rows] if isinstance(cache, np.ndarray) else (cache[0][rows], *cache[1:])


def _probe_batch_invariance(layer: Layer, p: Any, x: Array, row_slices: Sequence[slice]) -> bool:
    rng = np.random.default_rng(0)
    ctx = Ctx(train=True)
    none = _make_frozen_gradient_placeholders(p)
    x = np.asarray(rng.standard_normal(x.shape), x.dtype)
    y, cache = layer.forward(p, x, ctx)
    dy = np.asarray(rng.standard_normal(y.shape), x.dtype)
    dx = layer.backward(p, cache, dy, none, ctx)
    for at in row_slices:
        part, cache = layer.forward(p, x[at], ctx)
        if not np.array_equal(part, y[at]) or not np.array_equal(layer.backward(p, cache, dy[at], none, ctx), dx[at]):
            return False
    return True


def _make_frozen_gradient_placeholders(p: Mapping[str, Array]) -> Gradients:
    """Build read-only gradient buffers, which tell a layer to skip its parameter gradients."""
    places = {name: array.view() for name, array in p.items()}
    for array in places.values():
        array.flags.writeable = False
    return Gradients(places)


def _allocate_gradient_buffers(tree: Mapping[str, Any] | Array) -> Any:
    """Allocate a nested dict of gradient buffers shaped like `tree`. Frozen parameters reuse their buffers."""
    if isinstance(tree, Mapping):
        return {name: _allocate_gradient_buffers(value) for name, value in tree.items()}
    return np.empty_like(tree) if tree.flags.writeable else tree


def _iter_writable_gradients(tree: Mapping[str, Any]) -> Iterable[Array]:
    """Yield the writable arrays in a nested dict of gradient buffers, which skips frozen parameters."""
    for value in tree.values():
        if isinstance(value, Mapping):
            yield from _iter_writable_gradients(value)
        elif value.flags.writeable:
            yield value


def _sum_rows_into(out: Array, rows: Array) -> None:
    if out.flags.writeable:
        np.sum(flatten_leading_axes(rows), axis=0, out=out)
