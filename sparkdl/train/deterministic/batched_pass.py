"""A pass of several virtual workers through one net, layer by layer.

Products over few rows are slow. So dense layers and convolutions take the rows of all of them at once, and so does what
only compares or moves numbers. All else, which draws numbers or looks at several rows, is computed for one virtual
worker after the other, and so are gradients of parameters. Every result has the bits that it has for a virtual worker
alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.compiled import enabled
from sparkdl.compiled.blas import alike_rows
from sparkdl.nn import Conv2D, Ctx, Dense, Layer, Model, Sequential
from sparkdl.nn.containers._fusion import EXACT
from sparkdl.nn.containers.sequential import run_backward, run_forward
from sparkdl.nn.gradients import Fresh, Gradients, add_product, wanted, zero_untouched
from sparkdl.train.deterministic.tree_sum import Subtree, TreeSum

__all__ = ["JointPass", "JointRows"]

BY_ROWS = (Dense, Conv2D)  # with parameters
ALIKE = ("im2row", "direct", "winograd2", "winograd4")  # algorithms of convolutions made of compiled products
BLOCK = 128  # rows of a weight matrix whose gradients are added up while the cache holds them

Judge = Callable[[Array], Array]  # outputs z of a virtual worker's rows -> their gradient


class JointRows(NamedTuple):
    """What a virtual worker, by its number, has of a minibatch: samples x (N, ...) and random numbers of its own.

    judge: from the outputs of these samples to the gradient of the outputs.
    """

    number: int
    x: Array
    ctx: Ctx
    judge: Judge


class JointPass:
    """Takes minibatches of some of `count` virtual workers through a `Sequential`. Each has `rows` rows, or fewer."""

    def __init__(self, model: Model, count: int, rows: int) -> None:
        assert isinstance(model.net, Sequential)
        self.model, self.count, self._rows = model, count, rows
        self.named = list(model.net.chain.named)
        self._alike: dict[int, bool] = {}  # by place

    @staticmethod
    def pays(model: Model, dtype: str) -> bool:
        """Whether layers that take all rows at once have most of the work; others like their rows in the cache.

        Without compiled products there are none.
        """
        if not isinstance(model.net, Sequential) or not enabled(dtype):
            return False
        works = [(child.layer, child.layer.cost(child.in_shape).work) for child in model.net.children(model.in_shape)]
        return 2 * sum(work for layer, work in works if isinstance(layer, BY_ROWS)) > sum(work for _, work in works)

    def run(
        self, params: Array, parts: Sequence[JointRows], held: Sequence[int], sums: Mapping[Subtree, Array]
    ) -> None:
        """Forward and back. Writes the sums of gradients into `sums` (layout.size,), by the subtrees of `held`.

        parts: those of the virtual workers `held` that have rows.
        """
        layout = self.model.layout
        if not parts:
            for vec in sums.values():
                vec[: layout.size] = 0
            return
        _Run(self, params, parts, held, {subtree: layout.tree(vec) for subtree, vec in sums.items()}).run()

    def layer(self, place: int, shape: Shape, dtype: str) -> Layer:
        """The layer at a place of the chain; convolutions as for the usual number of rows, whatever there are now."""
        name, layer = self.named[place]
        if isinstance(layer, Conv2D):
            layer = layer.settled((self._rows, *shape), dtype)
            self.named[place] = name, layer
        return layer

    def is_alike(self, place: int, layer: Layer, p: Any, x: Array, rows: Sequence[slice]) -> bool:
        """Whether the layer gives parts of the rows the bits that it gives them alone; tried once, with two of them."""
        if isinstance(layer, Conv2D) and layer.algorithm not in ALIKE:
            return False
        if len(rows) == 1:
            return True
        if place not in self._alike:
            self._alike[place] = _tried(layer, p, x[: rows[1].stop], rows[:2])
        return self._alike[place]


class _Apart(list[Any]):
    """What a layer keeps of each virtual worker's rows, where it has not kept it of all together."""


class _Run:
    """One pass. `sums` has, by subtree, where the layers' gradients are added up."""

    def __init__(
        self,
        joint: JointPass,
        params: Array,
        parts: Sequence[JointRows],
        held: Sequence[int],
        sums: Mapping[Subtree, Any],
    ) -> None:
        self.joint, self.parts, self.held = joint, parts, held
        self.count, self.p, self.dtype = joint.count, joint.model.layout.tree(params), params.dtype
        ends = np.cumsum([0, *(len(part.x) for part in parts)]).tolist()
        self.rows = [slice(*pair) for pair in pairwise(ends)]
        self.sums = {index << level: tree for (level, index), tree in sums.items()}  # by the first that adds to them
        self.caches: list[Any] = []  # by layer

    def run(self) -> None:
        z = self._forward(self.joint.model.taken(np.concatenate([part.x for part in self.parts]), self.dtype))
        dz = np.concatenate([part.judge(z[at]) for part, at in zip(self.parts, self.rows, strict=True)])
        self._backward(dz.astype(self.dtype, copy=False))

    def _forward(self, x: Array) -> Array:
        for place, (name, _) in enumerate(self.joint.named):
            layer = self.joint.layer(place, x.shape[1:], self.dtype.str)
            p, by_rows = self.p.get(name, {}), isinstance(layer, BY_ROWS)
            with alike_rows() if by_rows else nullcontext():
                if isinstance(layer, EXACT) or (by_rows and self.joint.is_alike(place, layer, p, x, self.rows)):
                    x, cache = run_forward(layer, p, x, self.parts[0].ctx.child(name))
                    self.caches.append(cache)
                    continue
                found = [
                    run_forward(layer, p, x[at], part.ctx.child(name))
                    for part, at in zip(self.parts, self.rows, strict=True)
                ]
            x = np.concatenate([y for y, _ in found])
            self.caches.append(_Apart([cache for _, cache in found]))
        return x

    def _backward(self, dy: Array) -> None:
        named, like = self.joint.named, next(iter(self.sums.values()))
        # The pass ends at the first layer that learns something, and nobody wants the gradient of that one's input.
        first = next((i for i, (name, _) in enumerate(named) if wanted(Gradients(like.get(name, {})))), len(named))
        for place in reversed(range(first, len(named))):
            name, layer = named[place]
            p, cache, dx = self.p.get(name, {}), self.caches.pop(), place > first
            if isinstance(layer, BY_ROWS):
                each = cache if isinstance(cache, _Apart) else [_rows_of(cache, at) for at in self.rows]
                if isinstance(layer, Dense):
                    self._add_outer(name, each, dy)
                else:
                    self._one_by_one(name, layer, p, each, dy, False)
                if dx:
                    with alike_rows():
                        dy = self._input_gradient(name, layer, p, cache, dy)
            elif isinstance(cache, _Apart):
                dy = self._one_by_one(name, layer, p, cache, dy, dx)
            else:
                dy = self._input_gradient(name, layer, p, cache, dy)

    def _input_gradient(self, name: str, layer: Layer, p: Any, cache: Any, dy: Array) -> Array:
        """That of a layer without other gradients, or whose others have been added up."""
        none, ctx = _unwanted(p), self.parts[0].ctx.child(name)
        if not isinstance(cache, _Apart):
            return run_backward(layer, p, cache, dy, none, ctx)
        parts = zip(cache, self.rows, strict=True)
        return np.concatenate([run_backward(layer, p, own, dy[at], none, ctx) for own, at in parts])

    def _one_by_one(self, name: str, layer: Layer, p: Any, caches: Sequence[Any], dy: Array, dx: bool) -> Array:
        """The layer's gradients, added up, and that of its input where it is wanted."""
        found: list[Array] = []

        def back(i: int, g: Any) -> None:
            part, places = self.parts[i], Gradients(g)
            ctx = replace(part.ctx.child(name), dx=dx)
            found.append(run_backward(layer, p, caches[i], dy[self.rows[i]], places, ctx))
            zero_untouched(places)

        if p:
            self._add_up({first: tree[name] for first, tree in self.sums.items()}, back)
        else:
            for i in range(len(self.parts)):
                back(i, {})
        return np.concatenate(found) if dx else dy

    def _add_outer(self, name: str, inputs: Sequence[Array], dy: Array) -> None:
        """The gradients of a dense layer, a block of its weights after the other."""
        own = {first: tree[name] for first, tree in self.sums.items()}
        like = next(iter(own.values()))
        if "b" in like:

            def sum_rows(i: int, g: Any) -> None:
                _sum_into(g["b"], dy[self.rows[i]])

            self._add_up({first: {"b": each["b"]} for first, each in own.items()}, sum_rows)
        if not like["W"].flags.writeable:
            return
        for at in range(0, len(like["W"]), BLOCK):
            block = slice(at, at + BLOCK)

            def multiply(i: int, g: Any, block: slice = block) -> None:
                add_product(Fresh(g["W"]), _flat(inputs[i])[:, block].T, _flat(dy[self.rows[i]]))

            self._add_up({first: {"W": each["W"][block]} for first, each in own.items()}, multiply)

    def _add_up(self, own: Mapping[int, Any], make: Callable[[int, Any], None]) -> None:
        """Adds up the gradients that make(i, g) writes into g for part i, into `own` by their first virtual worker."""
        tree, at = TreeSum(self.count), {part.number: i for i, part in enumerate(self.parts)}
        like = next(iter(own.values()))
        for number in self.held:
            g = own[number] if number in own else _another(like)
            arrays = tuple(_arrays(g))
            if number in at:
                make(at[number], g)
            else:
                for array in arrays:
                    array[...] = 0
            tree.add((0, number), arrays)


def _rows_of(cache: Any, at: slice) -> Any:
    """Of what a dense layer or a convolution keeps, that of some rows."""
    return cache[at] if isinstance(cache, np.ndarray) else (cache[0][at], *cache[1:])


def _tried(layer: Layer, p: Any, x: Array, rows: Sequence[slice]) -> bool:
    rng, ctx, none = np.random.default_rng(0), Ctx(train=True), _unwanted(p)
    x = np.asarray(rng.standard_normal(x.shape), x.dtype)
    y, cache = layer.forward(p, x, ctx)
    dy = np.asarray(rng.standard_normal(y.shape), x.dtype)
    dx = layer.backward(p, cache, dy, none, ctx)
    for at in rows:
        part, cache = layer.forward(p, x[at], ctx)
        if not np.array_equal(part, y[at]) or not np.array_equal(layer.backward(p, cache, dy[at], none, ctx), dx[at]):
            return False
    return True


def _unwanted(p: Mapping[str, Array]) -> Gradients:
    """The gradients of a layer of which nobody asks for any."""
    places = {name: array.view() for name, array in p.items()}
    for array in places.values():
        array.flags.writeable = False
    return Gradients(places)


def _another(tree: Mapping[str, Any]) -> dict[str, Any]:
    """New arrays in place of those that can be written to."""
    return {
        name: _another(value)
        if isinstance(value, Mapping)
        else np.empty_like(value)
        if value.flags.writeable
        else value
        for name, value in tree.items()
    }


def _arrays(tree: Mapping[str, Any]) -> Iterable[Array]:
    """Those that can be written to."""
    for value in tree.values():
        if isinstance(value, Mapping):
            yield from _arrays(value)
        elif value.flags.writeable:
            yield value


def _flat(x: Array) -> Array:
    """(N, ..., D) -> (R, D)."""
    return x.reshape(-1, x.shape[-1])


def _sum_into(out: Array, rows: Array) -> None:
    if out.flags.writeable:
        np.sum(_flat(rows), axis=0, out=out)
