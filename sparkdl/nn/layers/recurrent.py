"""Recurrent layers: stacked, in one or both directions of time, with masked steps, cut or recomputed gradients.

What one recurrent layer computes over some steps of time: the parts that SimpleRNN, GRU and LSTM do not share.

A cell holds no arrays. Sequences are x (T, N, D) -> h (T, N, H), time first; a state is a tuple of arrays (N, H).
"""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, sums_of_products
from sparkdl.nn.gradients import add_product, place, wanted
from sparkdl.nn.initializers import GlorotUniform, Orthogonal, SideBySide, Zeros
from sparkdl.nn.layer import Ctx, Grads, Initializer, Layer, Params, ParamSpec, priced
from sparkdl.nn.layers._window import check_sequence, counted, positive
from sparkdl.nn.layers.dropout import Dropout, draw_kept
from sparkdl.ops.dropout import drop
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.recurrent import gru, gru_grad, lstm, lstm_grad, rnn, rnn_grad

__all__ = ["GRU", "LSTM", "Cell", "CellState", "ElmanCell", "GRUCell", "LSTMCell", "SimpleRNN"]


CellState = tuple[Array, ...]


@dataclass(frozen=True)
class Cell(ABC):
    """One layer in one direction: W (D, K H) for the input, U (H, K H) for the state, b (K H,) unless `bias` is off.

    K gates stand side by side; each is drawn by the initializers as a matrix of its own.
    """

    units: int
    bias: bool
    init: Initializer
    recurrent_init: Initializer

    gates = 1
    states = 1

    def specs(self, width: int) -> dict[str, ParamSpec]:
        """The parameters for inputs of `width` entries."""
        k, h = self.gates, self.units
        specs = {
            "W": ParamSpec((width, k * h), SideBySide(self.init, k)),
            "U": ParamSpec((h, k * h), SideBySide(self.recurrent_init, k)),
        }
        return specs | (self.biases() if self.bias else {})

    def biases(self) -> dict[str, ParamSpec]:
        """The parameters that `bias` adds."""
        return {"b": ParamSpec((self.gates * self.units,), Zeros())}

    @abstractmethod
    def cost(self, width: int) -> Cost:
        """Operations of one step of one sample with an input of `width` entries; no memory counted."""

    def rest(self, rows: int, dtype: Any) -> CellState:
        """The state before the first step: zeros."""
        return tuple(np.zeros((rows, self.units), dtype) for _ in range(self.states))

    @abstractmethod
    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        """(h (T, N, H), the state after the last step, cache)."""

    @abstractmethod
    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        """(dx (T, N, D), gradient of the first state) of dy (T, N, H) and of the last state's; adds into g.

        Without `dx` anything may come in its place.
        """


@dataclass(frozen=True)
class ElmanCell(Cell):
    """h_t = tanh(x_t W + h_{t-1} U + b)."""

    def cost(self, width: int) -> Cost:
        return sums_of_products(self.units, width + self.units, self.bias).then(Cost(work=self.units, depth=1))

    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        h = rnn(_project(x, p), p["U"], state[0], keep)
        return h[1:], _last(h), (x, h)

    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, h = cache
        dG, dh = rnn_grad(h, p["U"], dy, dstate[0], keep)
        add_product(place(g, "U"), _flat(h[:-1]).T, _flat(dG))
        return _project_grad(x, dG, p, g, dx), (dh,)


@dataclass(frozen=True)
class LSTMCell(Cell):
    """The long short-term memory; gates o, i, f, g."""

    gates = 4
    states = 2

    def cost(self, width: int) -> Cost:
        gates = sums_of_products(4 * self.units, width + self.units, self.bias)
        return gates.then(Cost(work=9 * self.units, depth=5))  # 4 gates; f c + i g, o tanh c

    def biases(self) -> dict[str, ParamSpec]:
        return {"b": ParamSpec((4 * self.units,), _forget_nothing)}

    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        G = _project(x, p)
        h, c, squashed = lstm(G, p["U"], state[0], state[1], keep)
        return h[1:], _last(h, c), (x, G, h, c, squashed)

    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, gates, h, c, squashed = cache
        dG, dh, dc = lstm_grad(gates, p["U"], c, squashed, dy, dstate[0], dstate[1], keep)
        add_product(place(g, "U"), _flat(h[:-1]).T, _flat(dG))
        return _project_grad(x, dG, p, g, dx), (dh, dc)


@dataclass(frozen=True)
class GRUCell(Cell):
    """The gated recurrent unit; gates r, z, n. `bU` (H,) is the bias within the reset."""

    gates = 3

    def cost(self, width: int) -> Cost:
        h = self.units
        of_input, of_state = (sums_of_products(h, n, self.bias) for n in (width, h))
        gates = sums_of_products(2 * h, width + h, self.bias).beside(of_input).beside(of_state)
        return gates.then(Cost(work=8 * h, depth=7))  # r, z, n; r q and a sum; n + z (h - n)

    def biases(self) -> dict[str, ParamSpec]:
        return {"b": ParamSpec((3 * self.units,), Zeros()), "bU": ParamSpec((self.units,), Zeros())}

    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        G = _project(x, p)
        h, q = gru(G, p["U"], p.get("bU"), state[0], keep)
        return h[1:], _last(h), (x, G, h, q)

    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, gates, h, q = cache
        dG, dq, dh = gru_grad(gates, p["U"], h, q, dy, dstate[0], keep)
        before, after = _flat(h[:-1]).T, 2 * self.units
        if wanted(g, "U"):
            add_matmul(before, _flat(dG)[:, :after], g["U"][:, :after])
            add_matmul(before, _flat(dq), g["U"][:, after:])
        if self.bias:
            g["bU"] += _flat(dq).sum(axis=0)
        return _project_grad(x, dG, p, g, dx), (dh,)


def _forget_nothing(rng: np.random.Generator, shape: Shape) -> Array:
    """Zeros, but ones for the forget gate: the memory starts open (Jozefowicz et al. 2015)."""
    b = np.zeros((4, shape[0] // 4))
    b[2] = 1
    return b.reshape(shape)


def _flat(a: Array) -> Array:
    return a.reshape(a.shape[0] * a.shape[1], a.shape[2])


def _last(*states: Array) -> CellState:
    """The states after the last step: copies, which do not keep those of all steps alive."""
    return tuple(a[-1].copy() for a in states)


def _project(x: Array, p: Params) -> Array:
    """x W + b for all steps in one product."""
    G = matmul(_flat(x), p["W"], bias=p.get("b"))
    return G.reshape(*x.shape[:2], G.shape[1])


def _project_grad(x: Array, dG: Array, p: Params, g: Grads, wanted: bool) -> Array:
    """dx if it is wanted; adds the gradients of W and b into g."""
    rows = _flat(dG)
    add_product(place(g, "W"), _flat(x).T, rows)
    if "b" in p:
        g["b"] += rows.sum(axis=0)
    if not wanted:
        return dG
    return matmul(rows, p["W"].T).reshape(x.shape)


class _Steps(NamedTuple):
    """What a stack of cells reads: x (T, N, D), which steps count (T, N, 1), and what dropout keeps for each cell."""

    x: Array
    keep: Array | None
    kept: list[Array | None]

    def at(self, which: slice) -> _Steps:
        """Some of the steps."""
        keep, *kept = (None if a is None else a[which] for a in (self.keep, *self.kept))
        return _Steps(self.x[which], keep, kept)


class _Piece(NamedTuple):
    """Steps [start, stop) of a stack: the states that enter it, and its cells' caches unless they are recomputed."""

    start: int
    stop: int
    states: list[CellState]
    caches: list[Any] | None


class _Pass(NamedTuple):
    """One stack of cells run in one direction."""

    steps: _Steps
    pieces: list[_Piece]


@dataclass(frozen=True)
class _Recurrent(Layer):
    """What the recurrent layers share: everything but the cell. `LSTM` explains the options."""

    units: int
    layers: int = 1
    bidirectional: bool = False
    return_sequences: bool = False
    mask_value: float | None = None
    truncate: int | None = None
    recompute: bool = False
    bias: bool = True
    init: Initializer = GlorotUniform()
    recurrent_init: Initializer = Orthogonal()
    dropout: float = 0.0

    def __post_init__(self) -> None:
        name = type(self).__name__
        positive(name, "units", self.units)
        positive(name, "layers", self.layers)
        if self.truncate is not None:
            positive(name, "truncate", self.truncate)
        Dropout(self.dropout)  # checks the rate
        if self.dropout and self.layers == 1:
            raise InvalidValueError(
                f"{name}(dropout={self.dropout}) acts between layers, but layers is 1. Put Dropout after it?"
            )

    @property
    @abstractmethod
    def _cell(self) -> Cell:
        """What one layer computes in one direction."""

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence(type(self).__name__, in_shape)
        if in_shape[0] < 1:
            raise InvalidValueError(
                f"{type(self).__name__} needs sequences of at least one step; samples are {in_shape}."
            )
        width = self._width
        return (in_shape[0], width) if self.return_sequences else (width,)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        specs = {}
        for layer in range(self.layers):
            for name in self._names(layer):
                own = self._cell.specs(in_shape[1] if layer == 0 else self._width)
                specs.update({f"{name}/{key}": spec for key, spec in own.items()})
        return specs

    def cost(self, in_shape: Shape) -> Cost:
        """Steps wait for each other, layers too: forward in time layer l + 1 follows layer l step by step."""
        self.out_shape(in_shape)
        steps, total, depths = in_shape[0], Cost(), list[int]()
        for layer in range(self.layers):
            step = self._cell.cost(self._width if layer else in_shape[1])
            total = total.beside(step.times(steps * (1 + self.bidirectional)))
            depths.append(step.depth)
        depth = steps * sum(depths) if self.bidirectional else sum(depths) + (steps - 1) * max(depths)
        between = 2 * (self.layers - 1) * steps * self._width
        return priced(self, in_shape, replace(total, depth=depth, moved=between))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[list[_Pass]]]:
        W = p["l0"]["W"]
        if x.ndim != 3 or x.shape[2] != len(W):
            raise InvalidValueError(f"{type(self).__name__} expects x of shape (N, T, {len(W)}); got {x.shape}.")
        self.out_shape(x.shape[1:])
        seq = np.ascontiguousarray(x.transpose(1, 0, 2), W.dtype)
        counts = counted(seq, self.mask_value)
        keep = None if counts is None else counts[:, :, None]
        caches, last = [], []
        groups, between = self._groups(), (*seq.shape[:2], self._width)
        for i, group in enumerate(groups, 1):
            shown = self.return_sequences or i < len(groups)
            firsts = [name == "l0" for name in group[0]]
            kept = [None if first else draw_kept(self.dropout, between, ctx) for first in firsts]
            runs = [self._run(p, names, _Steps(seq, keep, kept), shown) for names in group]
            if shown:
                seq = runs[0][0] if len(runs) == 1 else np.concatenate([runs[0][0], runs[1][0][::-1]], axis=2)
            last = [state for _, state, _ in runs]
            caches.append([run for _, _, run in runs])
        if not self.return_sequences:
            return np.concatenate(last, axis=1), caches
        if keep is not None:
            seq = np.where(keep, seq, seq.dtype.type(self.mask_value))
        return seq.transpose(1, 0, 2), caches

    def backward(self, p: Params, cache: list[list[_Pass]], dy: Array, g: Grads, ctx: Ctx) -> Array:
        d = dy.transpose(1, 0, 2) if self.return_sequences else None
        for i, (group, runs) in reversed(list(enumerate(zip(self._groups(), cache, strict=True)))):
            dxs, dx = [], ctx.dx or i > 0
            for k, (names, run) in enumerate(zip(group, runs, strict=True)):
                part = slice(k * self.units, (k + 1) * self.units)
                dlast = dy[:, part] if d is None and i == len(cache) - 1 else None
                dseq = None if d is None else d[:: -1 if k else 1, :, part]
                dxs.append(self._run_back(p, names, run, dseq, dlast, g, dx))
            if not dx:
                return dy
            d = dxs[0] if len(dxs) == 1 else dxs[0] + dxs[1]
        assert d is not None
        return d.transpose(1, 0, 2)

    @property
    def _width(self) -> int:
        return (2 if self.bidirectional else 1) * self.units

    def _names(self, layer: int) -> list[str]:
        return [f"l{layer}", f"l{layer}_reverse"] if self.bidirectional else [f"l{layer}"]

    def _groups(self) -> list[list[list[str]]]:
        """Groups run one after the other; a group is a stack of cells by name for each direction.

        Forward in time all layers are one stack, so that a recomputed piece starts from its states alone. A layer in
        both directions needs all of time from the one below.
        """
        if not self.bidirectional:
            return [[[f"l{i}" for i in range(self.layers)]]]
        return [[[name] for name in self._names(i)] for i in range(self.layers)]

    def _run(self, p: Params, names: Sequence[str], steps: _Steps, shown: bool) -> tuple[Array, Array, _Pass]:
        """The stack's outputs (T, N, H), in its own direction of time; its last state's h; what backward needs.

        Unless its outputs are `shown` to others, those of the last steps stand for them.
        """
        if names[0].endswith("_reverse"):
            steps = steps.at(slice(None, None, -1))
            steps = steps._replace(x=steps.x.copy())
        states = [self._cell.rest(steps.x.shape[1], steps.x.dtype) for _ in names]
        ys, pieces = list[Array](), []
        for start, stop in self._bounds(len(steps.x)):
            entering = states
            y, states, caches = self._forward(p, names, steps.at(slice(start, stop)), states)
            ys = [*ys, y] if shown else [y]
            pieces.append(_Piece(start, stop, entering, None if self.recompute else caches))
        return ys[0] if len(ys) == 1 else np.concatenate(ys), states[-1][0], _Pass(steps, pieces)

    def _run_back(
        self, p: Params, names: Sequence[str], run: _Pass, dy: Array | None, dlast: Array | None, g: Grads, dx: bool
    ) -> Array:
        """dx (T, N, D) in x's order, of dy (T, N, H) in the stack's direction and of its last h; None for zeros.

        Without `dx` anything may come in its place.
        """
        x, (dxs, cell) = run.steps.x, (list[Array](), self._cell)
        dstates = [cell.rest(x.shape[1], x.dtype) for _ in names]
        if dlast is not None:
            dstates[-1] = (dlast, *dstates[-1][1:])
        if dy is None:
            dy = np.broadcast_to(np.zeros((), x.dtype), (*x.shape[:2], self.units))
        for start, stop, states, caches in reversed(run.pieces):
            steps, d = run.steps.at(slice(start, stop)), dy[start:stop]
            if caches is None:
                caches = self._forward(p, names, steps, states)[2]
            for i in reversed(range(len(names))):
                shown, name = d if steps.keep is None else d * steps.keep, names[i]
                d, dstates[i] = cell.backward(p[name], caches[i], shown, dstates[i], steps.keep, g[name], dx or i > 0)
                d = _dropped(d, steps.kept[i], self.dropout)
            if dx:
                dxs.append(d)
            if self.truncate and start % self.truncate == 0:
                dstates = [cell.rest(x.shape[1], x.dtype) for _ in names]
        if not dx:
            return x
        whole = dxs[0] if len(dxs) == 1 else np.concatenate(dxs[::-1])
        return whole[::-1] if names[0].endswith("_reverse") else whole

    def _forward(
        self, p: Params, names: Sequence[str], steps: _Steps, states: list[CellState]
    ) -> tuple[Array, list[CellState], list[Any]]:
        """Some steps of a stack: outputs, the states after them, the cells' caches."""
        (x, keep, masks), caches, after = steps, list[Any](), list[CellState]()
        for name, state, kept in zip(names, states, masks, strict=True):
            h, end, cache = self._cell.forward(p[name], _dropped(x, kept, self.dropout), state, keep)
            x = h if keep is None else h * keep
            after.append(end)
            caches.append(cache)
        return x, after, caches

    def _bounds(self, steps: int) -> list[tuple[int, int]]:
        """Where the steps are cut: wherever gradients are, and into pieces of about sqrt(T) if they are recomputed."""
        lengths = [self.truncate or steps, math.ceil(math.sqrt(steps)) if self.recompute else steps]
        cuts = sorted({0, steps} | {at for length in lengths for at in range(0, steps, length)})
        return list(itertools.pairwise(cuts))


def _dropped(x: Array, kept: Array | None, rate: float) -> Array:
    return x if kept is None else drop(x, kept, rate)


@dataclass(frozen=True)
class SimpleRNN(_Recurrent):
    """The recurrent layer of Elman (1990): h_t = tanh(x_t W + h_{t-1} U + b); x (N, T, D) -> y (N, H) or (N, T, H).

    W (D, H), U (H, H), b (H,). The options are those of `LSTM`.
    """

    @property
    def _cell(self) -> Cell:
        return ElmanCell(self.units, self.bias, self.init, self.recurrent_init)


@dataclass(frozen=True)
class GRU(_Recurrent):
    """The gated recurrent unit (Cho et al. 2014): x (N, T, D) -> y (N, H) or (N, T, H), see `LSTM` for the options.

        r, z = sigmoid(x_t W + h_{t-1} U + b),   n = tanh(x_t W + b + r (h_{t-1} U + bU)),   h_t = (1 - z) n + z h_{t-1}

    each with its slice of W (D, 3 H), U (H, 3 H), b (3 H,) in the order r, z, n; bU (H,). The reset acts after the
    product with U, as in cuDNN, PyTorch and Keras.
    """

    @property
    def _cell(self) -> Cell:
        return GRUCell(self.units, self.bias, self.init, self.recurrent_init)


@dataclass(frozen=True)
class LSTM(_Recurrent):
    """The long short-term memory (Hochreiter & Schmidhuber 1997): x (N, T, D) -> y (N, H) or (N, T, H).

        o, i, f = sigmoid(x_t W + h_{t-1} U + b),   g = tanh(x_t W + h_{t-1} U + b)
        c_t = f c_{t-1} + i g,   h_t = o tanh(c_t)

    each with its slice of W (D, 4 H), U (H, 4 H), b (4 H,) in the order o, i, f, g; H = `units`. b starts at 1 for f,
    else at 0. All states start at 0.

    y is the output of the last step, or of all with `return_sequences`. `bidirectional` puts the outputs of a second
    pass, backward in time, beside it: y has 2 H entries, and the backward pass ends at the first step. `layers` are
    stacked, each over the outputs of the one below, of which training drops a share `dropout`, as `Dropout` does. A
    step where all entries of x equal `mask_value` does not count: the state passes over it, its output is the mark
    again, and "the last step" is the last that counts.

    Gradients run through all of time, unless `truncate` cuts them every so many steps from the start of each
    direction. With `recompute` only the states at every sqrt(T)-th step are kept, and what lies between is computed
    again in the backward pass: about a third more time for memory that grows with sqrt(T), besides the sequences that
    go in and come out (of each layer, if bidirectional) (Chen et al. 2016).

    Parameters of layer l are `l{l}/W`, `l{l}/U`, `l{l}/b`, those of its backward pass `l{l}_reverse/...`; biases are
    absent unless `bias`. `init` draws W, `recurrent_init` U, gate by gate.
    """

    @property
    def _cell(self) -> Cell:
        return LSTMCell(self.units, self.bias, self.init, self.recurrent_init)
