"""Recurrent layers: SimpleRNN, GRU and LSTM.

`_Recurrent` implements stacking, directions, masking, truncation and recomputation. A `Cell` implements the recurrence
on time-major arrays, x (T, N, D) -> h (T, N, H), with a state that is a tuple of (N, H) arrays.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np

from sparkdl._base.fields import POSITIVE, check_fields, check_positive
from sparkdl._base.limits import MAX_BLOCKS, check_limit
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.subnormals import flush_subnormals
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, add_product_to_gradient, get_accumulator, needs_gradient
from sparkdl.nn.initializers import BlockwiseInitializer, GlorotUniform, Orthogonal, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers._time_segments import MemoryBudget, TimeSegment, plan_equal_segments, plan_segments
from sparkdl.nn.layers.dense import flatten_leading_axes
from sparkdl.nn.layers.dropout import Dropout, draw_dropout_mask
from sparkdl.nn.layers.window import check_sequence_shape, find_unmasked_steps
from sparkdl.ops.dropout import apply_dropout
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.recurrent import gru, gru_grad, lstm, lstm_grad, rnn, rnn_grad

CellState = tuple[Array, ...]

MB = 1 << 20
WORKING_STATES = 6  # beside the saved ones: the states at both ends of a segment, their gradients, and copies


@dataclass(frozen=True)
class Cell(ABC):
    """Base class of RNN cells, which compute one recurrent layer in one direction.

    Its K gates are concatenated in the input weights W (D, K H), the recurrent weights U (H, K H) and the bias b (K
    H,).
    """

    units: int
    bias: bool
    init: Initializer
    recurrent_init: Initializer

    gates = 1
    states = 1
    activations = 1  # values per unit and time step that `forward` saves

    def declare_params(self, width: int) -> dict[str, ParamSpec]:
        """Declare the RNN cell's weights and biases. `width` is the number of input features."""
        k, h = self.gates, self.units
        specs = {
            "W": ParamSpec((width, k * h), BlockwiseInitializer(self.init, k)),
            "U": ParamSpec((h, k * h), BlockwiseInitializer(self.recurrent_init, k)),
        }
        return specs | (self.declare_biases() if self.bias else {})

    def declare_biases(self) -> dict[str, ParamSpec]:
        """Declare the shapes and initializers of the RNN cell's bias parameters."""
        return {"b": ParamSpec((self.gates * self.units,), Zeros())}

    @abstractmethod
    def estimate_timestep_cost(self, width: int) -> Cost:
        """Estimate the RNN cell's operation count for one time step of one sample with `width` input features."""

    def zero_state(self, rows: int, dtype: Any) -> CellState:
        """Return the RNN's all-zero initial state. `rows` is the batch size."""
        return tuple(np.zeros((rows, self.units), dtype) for _ in range(self.states))

    @abstractmethod
    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        """Run the RNN cell over all time steps of x (time, batch, features). The mask `keep` is False at padding.

        Return the outputs (time, batch, units), the final state and the values saved for the backward pass.
        """

    @abstractmethod
    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        """Backpropagate through time, accumulating into `g`. Return the input and initial-state gradients.

        `dy` (T, N, H) and `dstate` are the gradients of the outputs and the final state. If `dx` is False, the input
        gradient is undefined.
        """


@dataclass(frozen=True)
class ElmanCell(Cell):
    """The plain RNN cell: `h_t = tanh(x_t W + h_{t-1} U + b)`."""

    def estimate_timestep_cost(self, width: int) -> Cost:
        products = estimate_dot_product_cost(self.units, width + self.units, self.bias)
        return products.in_series_with(Cost(work=self.units, depth=1))

    @flush_subnormals()
    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        h = rnn(_project_inputs(x, p), p["U"], state[0], keep)
        return h[1:], _copy_final_state(h), (x, h)

    @flush_subnormals()
    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, h = cache
        dG, dh = rnn_grad(h, p["U"], dy, dstate[0], keep)
        add_product_to_gradient(get_accumulator(g, "U"), flatten_leading_axes(h[:-1]).T, flatten_leading_axes(dG))
        return _backprop_input_projection(x, dG, p, g, dx), (dh,)


@dataclass(frozen=True)
class LSTMCell(Cell):
    """The LSTM cell, with gates in the order output, input, forget, candidate."""

    gates = 4
    states = 2
    activations = 7

    def estimate_timestep_cost(self, width: int) -> Cost:
        gates = estimate_dot_product_cost(4 * self.units, width + self.units, self.bias)
        return gates.in_series_with(Cost(work=9 * self.units, depth=5))  # 4 gates; f c + i g, o tanh c

    def declare_biases(self) -> dict[str, ParamSpec]:
        return {"b": ParamSpec((4 * self.units,), _init_lstm_bias)}

    @flush_subnormals()
    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        G = _project_inputs(x, p)
        h, c, tanh_c = lstm(G, p["U"], state[0], state[1], keep)
        return h[1:], _copy_final_state(h, c), (x, G, h, c, tanh_c)

    @flush_subnormals()
    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, gates, h, c, tanh_c = cache
        dG, dh, dc = lstm_grad(gates, p["U"], c, tanh_c, dy, dstate[0], dstate[1], keep)
        add_product_to_gradient(get_accumulator(g, "U"), flatten_leading_axes(h[:-1]).T, flatten_leading_axes(dG))
        return _backprop_input_projection(x, dG, p, g, dx), (dh, dc)


@dataclass(frozen=True)
class GRUCell(Cell):
    """The GRU cell, with gates in the order reset, update, candidate. The reset gate also scales the bias `bU`."""

    gates = 3
    activations = 5

    def estimate_timestep_cost(self, width: int) -> Cost:
        h = self.units
        of_input, of_state = (estimate_dot_product_cost(h, n, self.bias) for n in (width, h))
        of_both = estimate_dot_product_cost(2 * h, width + h, self.bias)
        gates = of_both.in_parallel_with(of_input).in_parallel_with(of_state)
        return gates.in_series_with(Cost(work=8 * h, depth=7))  # r, z, n; r q and a sum; n + z (h - n)

    def declare_biases(self) -> dict[str, ParamSpec]:
        return {"b": ParamSpec((3 * self.units,), Zeros()), "bU": ParamSpec((self.units,), Zeros())}

    @flush_subnormals()
    def forward(self, p: Params, x: Array, state: CellState, keep: Array | None) -> tuple[Array, CellState, Any]:
        G = _project_inputs(x, p)
        h, q = gru(G, p["U"], p.get("bU"), state[0], keep)
        return h[1:], _copy_final_state(h), (x, G, h, q)

    @flush_subnormals()
    def backward(
        self, p: Params, cache: Any, dy: Array, dstate: CellState, keep: Array | None, g: Grads, dx: bool = True
    ) -> tuple[Array, CellState]:
        x, gates, h, q = cache
        dG, dq, dh = gru_grad(gates, p["U"], h, q, dy, dstate[0], keep)
        before, after = flatten_leading_axes(h[:-1]).T, 2 * self.units
        if needs_gradient(g, "U"):
            add_matmul(before, flatten_leading_axes(dG)[:, :after], g["U"][:, :after])
            add_matmul(before, flatten_leading_axes(dq), g["U"][:, after:])
        if self.bias:
            g["bU"] += flatten_leading_axes(dq).sum(axis=0)
        return _backprop_input_projection(x, dG, p, g, dx), (dh,)


def _init_lstm_bias(rng: np.random.Generator, shape: Shape) -> Array:
    """Initialize the LSTM bias to 1 for the forget gate and 0 elsewhere (Jozefowicz et al. 2015)."""
    b = np.zeros((4, shape[0] // 4))
    b[2] = 1
    return b.reshape(shape)


def _copy_final_state(*states: Array) -> CellState:
    """Copy the last time step of each RNN state array, so that the arrays for all time steps can be freed."""
    return tuple(a[-1].copy() for a in states)


def _project_inputs(x: Array, p: Params) -> Array:
    """Apply an RNN cell's input weights and bias, `x W + b`, to all time steps in one matrix product."""
    G = matmul(flatten_leading_axes(x), p["W"], bias=p.get("b"))
    return G.reshape(*x.shape[:2], G.shape[1])


def _backprop_input_projection(x: Array, dgates: Array, p: Params, g: Grads, needs_input_grad: bool) -> Array:
    """Backpropagate through the input projection `x W + b`, accumulating the parameter gradients in `g`.

    The input gradient is computed only if `needs_input_grad` is true.
    """
    rows = flatten_leading_axes(dgates)
    add_product_to_gradient(get_accumulator(g, "W"), flatten_leading_axes(x).T, rows)
    if "b" in p:
        g["b"] += channel_sum(rows)
    if not needs_input_grad:
        return dgates
    return matmul(rows, p["W"].T).reshape(x.shape)


class _SequenceInput(NamedTuple):
    """Input sequences of a multi-layer RNN, together with their padding and dropout masks.

    `x` is (time, batch, features). `keep` (time, batch, 1) is False at padding. `kept` has one dropout mask per layer.
    """

    x: Array
    keep: Array | None
    kept: list[Array | None]

    def slice_time(self, time_steps: slice) -> _SequenceInput:
        """Return the input and its masks for a range of time steps."""
        keep, *kept = (None if a is None else a[time_steps] for a in (self.keep, *self.kept))
        return _SequenceInput(self.x[time_steps], keep, kept)


class _TimeSegmentCache(NamedTuple):
    """What stacked RNN cells save for a segment: each one's initial state if it is recomputed, or else each cache."""

    segment: TimeSegment
    saved: list[Any]


class _StackedRNNCache(NamedTuple):
    """Values saved for the backward pass after running stacked RNN cells in one direction.

    Under a memory budget, the backward pass empties `segments`, because it needs their memory.
    """

    steps: _SequenceInput
    segments: list[_TimeSegmentCache]
    budget: MemoryBudget | None


class _PackedCache(NamedTuple):
    """The cache of a forward pass with the padding moved to the end: the step `order` (N, T) and `lengths` (N,)."""

    inner: Any
    order: Array
    lengths: Array


@dataclass(frozen=True)
class _Recurrent(Layer):
    """Base class for recurrent layers. Subclasses supply the cell; `LSTM` documents the options."""

    _cell_type: ClassVar[type[Cell]]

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
    memory_mb: float | None = field(default=None, kw_only=True, metadata=POSITIVE)

    def __post_init__(self) -> None:
        name = type(self).__name__
        check_positive(name, "units", self.units)
        check_positive(name, "layers", self.layers)
        check_limit("layers", self.layers, MAX_BLOCKS)
        if self.truncate is not None:
            check_positive(name, "truncate", self.truncate)
        if self.memory_mb is not None:
            check_fields(self)
        Dropout(self.dropout)  # checks the rate
        if self.dropout and self.layers == 1:
            raise InvalidValueError(
                f"{name}(dropout={self.dropout}) acts between layers, but layers is 1. "
                "Use at least 2 layers, or a separate Dropout layer."
            )

    @property
    def _cell(self) -> Cell:
        """The RNN cell (plain, LSTM or GRU) that computes one layer in one direction."""
        return self._cell_type(self.units, self.bias, self.init, self.recurrent_init)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence_shape(type(self).__name__, in_shape)
        if in_shape[0] < 1:
            raise InvalidValueError(
                f"{type(self).__name__} needs sequences of at least one step; got input shape {in_shape}."
            )
        width = self._output_width
        return (in_shape[0], width) if self.return_sequences else (width,)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        specs = {}
        for layer in range(self.layers):
            for name in self._list_names_per_direction(layer):
                cell_specs = self._cell.declare_params(in_shape[1] if layer == 0 else self._output_width)
                specs.update({f"{name}/{key}": spec for key, spec in cell_specs.items()})
        return specs

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the RNN's forward compute cost per sample over all time steps.

        The longest chain of dependent operations (`Cost.depth`) assumes that unidirectional layers run as a pipeline.
        """
        self.out_shape(in_shape)
        steps, total, depths = in_shape[0], Cost(), list[int]()
        for layer in range(self.layers):
            step = self._cell.estimate_timestep_cost(self._output_width if layer else in_shape[1])
            total = total.in_parallel_with(step.repeat_in_parallel(steps * (1 + self.bidirectional)))
            depths.append(step.depth)
        depth = steps * sum(depths) if self.bidirectional else sum(depths) + (steps - 1) * max(depths)
        between = 2 * (self.layers - 1) * steps * self._output_width
        return add_memory_cost(self, in_shape, replace(total, depth=depth, moved=between))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[list[_StackedRNNCache]] | _PackedCache]:
        W = p["l0"]["W"]
        if x.ndim != 3 or x.shape[2] != len(W):
            raise InvalidValueError(f"{type(self).__name__} expects x of shape (N, T, {len(W)}); got {x.shape}.")
        self.out_shape(x.shape[1:])
        if ctx.trimmed and self.mask_value == 0 and not (self.return_sequences or self.bidirectional or self.truncate):
            return self._forward_packed(p, x, ctx)
        seq = np.ascontiguousarray(x.transpose(1, 0, 2), W.dtype)
        mask = find_unmasked_steps(seq, self.mask_value)
        keep = None if mask is None else mask[:, :, None]
        budget = self._divide_memory(seq) if ctx.train else None
        caches, last = [], []
        groups, between = self._group_layers_into_stacks(), (*seq.shape[:2], self._output_width)
        for i, group in enumerate(groups, 1):
            keep_outputs = self.return_sequences or i < len(groups)
            firsts = [name == "l0" for name in group[0]]
            kept = [None if first else draw_dropout_mask(self.dropout, between, ctx) for first in firsts]
            inputs = _SequenceInput(seq, keep, kept)
            runs = [self._forward_stacked_layers(p, names, inputs, keep_outputs, budget) for names in group]
            if keep_outputs:
                seq = runs[0][0] if len(runs) == 1 else np.concatenate([runs[0][0], runs[1][0][::-1]], axis=2)
            last = [state for _, state, _ in runs]
            caches.append([run for _, _, run in runs])
        if not self.return_sequences:
            return np.concatenate(last, axis=1), caches
        if keep is not None:
            seq = np.where(keep, seq, seq.dtype.type(self.mask_value))
        return seq.transpose(1, 0, 2), caches

    def backward(
        self, p: Params, cache: list[list[_StackedRNNCache]] | _PackedCache, dy: Array, g: Grads, ctx: Ctx
    ) -> Array:
        if isinstance(cache, _PackedCache):
            return self._backward_packed(p, cache, dy, g, ctx)
        d = dy.transpose(1, 0, 2) if self.return_sequences else None
        for i, (group, runs) in reversed(list(enumerate(zip(self._group_layers_into_stacks(), cache, strict=True)))):
            dxs, dx = [], ctx.dx or i > 0
            for k, (names, run) in enumerate(zip(group, runs, strict=True)):
                part = slice(k * self.units, (k + 1) * self.units)
                dlast = dy[:, part] if d is None and i == len(cache) - 1 else None
                dseq = None if d is None else d[:: -1 if k else 1, :, part]
                dxs.append(self._backprop_stacked_layers(p, names, run, dseq, dlast, g, dx))
            if not dx:
                return dy
            d = dxs[0] if len(dxs) == 1 else dxs[0] + dxs[1]
        assert d is not None
        return d.transpose(1, 0, 2)

    def _forward_packed(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _PackedCache]:
        """Move the padding to the end and return each row's last unpadded state, since fast kernels take no mask."""
        keep = x.any(axis=2)
        order = np.argsort(~keep, axis=1, kind="stable")
        lengths = keep.sum(axis=1)
        rows = np.arange(len(x))
        states, inner = self._unmasked.forward(p, x[rows[:, None], order], ctx)
        return states[rows, lengths - 1] * (lengths > 0)[:, None], _PackedCache(inner, order, lengths)

    def _backward_packed(self, p: Params, cache: _PackedCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        inner, order, lengths = cache
        rows = np.arange(len(dy))
        dstates = np.zeros((*order.shape, self.units), dy.dtype)
        dstates[rows, lengths - 1] = dy * (lengths > 0)[:, None]
        dx = self._unmasked.backward(p, inner, dstates, g, ctx)
        return dx[rows[:, None], np.argsort(order, axis=1)] if ctx.dx else dy

    @property
    def _unmasked(self) -> _Recurrent:
        return replace(self, mask_value=None, return_sequences=True)

    @property
    def _output_width(self) -> int:
        return (2 if self.bidirectional else 1) * self.units

    def _list_names_per_direction(self, layer_index: int) -> list[str]:
        return [f"l{layer_index}", f"l{layer_index}_reverse"] if self.bidirectional else [f"l{layer_index}"]

    def _group_layers_into_stacks(self) -> list[list[list[str]]]:
        """Group RNN layers into stacks that run together. Return their names as `names[stack][direction][layer]`.

        All unidirectional layers form one stack, so that a range of time steps can be recomputed from its initial
        states. Each bidirectional layer is a separate stack, because it needs the whole output of the layer below.
        """
        if not self.bidirectional:
            return [[[f"l{i}" for i in range(self.layers)]]]
        return [[[name] for name in self._list_names_per_direction(i)] for i in range(self.layers)]

    def _divide_memory(self, x: Array) -> MemoryBudget | None:
        """Return the share of `memory_mb` that each stack has in each direction, for the input x (T, N, D)."""
        if self.memory_mb is None or not x.size:
            return None
        cell = self._cell
        shares, depth = (2 * self.layers, 1) if self.bidirectional else (1, self.layers)
        vector = x.shape[1] * self.units * x.itemsize
        state = depth * cell.states * vector
        # Masking or dropout copies each cell's input. The gradients of gates and outputs exist for one cell at a time.
        copies = (self.mask_value is not None or self.dropout > 0) * (1 + self.bidirectional)
        step = (depth * (cell.activations + copies) + cell.gates + 3 + copies) * vector
        if self.truncate:
            step += math.ceil(state / self.truncate)  # each cut repeats a state
        budget = MemoryBudget(int(self.memory_mb * MB) // shares - WORKING_STATES * state, state, step)
        if budget.free < budget.minimum:
            needed = math.ceil(1000 * shares * (budget.minimum + WORKING_STATES * state) / MB) / 1000
            raise InvalidValueError(
                f"{type(self).__name__}(memory_mb={self.memory_mb:g}) cannot hold one time step of {x.shape[1]} rows. "
                f"Raise memory_mb well above {needed:g}, or lower the batch size."
            )
        return budget

    def _forward_stacked_layers(
        self,
        p: Params,
        cell_names: Sequence[str],
        inputs: _SequenceInput,
        keep_outputs: bool,
        budget: MemoryBudget | None,
    ) -> tuple[Array, Array, _StackedRNNCache]:
        """Run stacked RNN cells in one direction. Return the outputs, the final hidden state and the cache.

        The outputs (T, N, H) are in processing order, which is reversed for the backward direction. They are undefined
        if `keep_outputs` is False.
        """
        if cell_names[0].endswith("_reverse"):
            inputs = inputs.slice_time(slice(None, None, -1))
            inputs = inputs._replace(x=inputs.x.copy())
        if budget is None and (self.recompute or self.memory_mb):
            plan = plan_equal_segments(len(inputs.x), self.truncate)
        else:
            plan = plan_segments(0, len(inputs.x), self.truncate, budget)
        states = [self._cell.zero_state(inputs.x.shape[1], inputs.x.dtype) for _ in cell_names]
        ys = list[Array]()
        states, segments = self._forward_segments(p, cell_names, inputs, plan, states, ys if keep_outputs else None)
        y = inputs.x if not ys else ys[0] if len(ys) == 1 else np.concatenate(ys)
        return y, states[-1][0], _StackedRNNCache(inputs, segments, budget)

    def _forward_segments(
        self,
        p: Params,
        cell_names: Sequence[str],
        inputs: _SequenceInput,
        plan: Sequence[TimeSegment],
        states: list[CellState],
        outputs: list[Array] | None = None,
    ) -> tuple[list[CellState], list[_TimeSegmentCache]]:
        """Run consecutive segments, appending to `outputs`. Return the final states and what each segment saves."""

        def run(steps: slice, initial: list[CellState]) -> tuple[list[CellState], list[Any]]:
            y, final, caches = self._forward_time_segment(p, cell_names, inputs.slice_time(steps), initial)
            if outputs is not None:
                outputs.append(y)
            return final, caches

        segments = []
        for segment in plan:
            if segment.is_recomputed:
                saved = states
                for steps in segment.split_into_runs():
                    states = run(steps, states)[0]
            else:
                states, saved = run(slice(segment.start, segment.stop), states)
            segments.append(_TimeSegmentCache(segment, saved))
        return states, segments

    def _backprop_stacked_layers(
        self,
        p: Params,
        cell_names: Sequence[str],
        cache: _StackedRNNCache,
        dy: Array | None,
        dfinal_hidden: Array | None,
        g: Grads,
        needs_input_grad: bool,
    ) -> Array:
        """Backpropagate through time for stacked RNN layers in one direction, adding parameter gradients to `g`.

        `dy` is the gradient of the outputs, in the order in which the time steps were processed. `dfinal_hidden` is the
        gradient of the final hidden state. None means zero. If `needs_input_grad` is true, return the input gradient in
        the original time order.
        """
        x, (dxs, cell) = cache.steps.x, (list[Array](), self._cell)
        dstates = [cell.zero_state(x.shape[1], x.dtype) for _ in cell_names]
        if dfinal_hidden is not None:
            dstates[-1] = (dfinal_hidden, *dstates[-1][1:])
        if dy is None:
            dy = np.broadcast_to(np.zeros((), x.dtype), (*x.shape[:2], self.units))
        pending = cache.segments if cache.budget else list(cache.segments)
        if not pending:  # an earlier backward pass has emptied it
            zeros = [cell.zero_state(x.shape[1], x.dtype) for _ in cell_names]
            pending.append(_TimeSegmentCache(TimeSegment(0, len(x), True, cache.budget), zeros))
        while pending:
            (start, stop, is_recomputed, budget), saved = pending.pop()
            if is_recomputed:
                plan = plan_segments(start, stop, self.truncate, budget)
                pending += self._forward_segments(p, cell_names, cache.steps, plan, saved)[1]
                continue
            inputs, d = cache.steps.slice_time(slice(start, stop)), dy[start:stop]
            for i in reversed(range(len(cell_names))):
                masked_grad, name = d if inputs.keep is None else d * inputs.keep, cell_names[i]
                d, dstates[i] = cell.backward(
                    p[name], saved[i], masked_grad, dstates[i], inputs.keep, g[name], needs_input_grad or i > 0
                )
                d = _apply_dropout(d, inputs.kept[i], self.dropout)
            if needs_input_grad:
                dxs.append(d)
            del d, masked_grad  # before the next recomputation
            if self.truncate and start % self.truncate == 0:
                dstates = [cell.zero_state(x.shape[1], x.dtype) for _ in cell_names]
        if not needs_input_grad:
            return x
        input_grad = dxs[0] if len(dxs) == 1 else np.concatenate(dxs[::-1])
        return input_grad[::-1] if cell_names[0].endswith("_reverse") else input_grad

    def _forward_time_segment(
        self, p: Params, cell_names: Sequence[str], inputs: _SequenceInput, states: list[CellState]
    ) -> tuple[Array, list[CellState], list[Any]]:
        """Run stacked RNN layers over a range of time steps. Return the outputs, final states and backward caches."""
        (x, keep, masks), caches, final_states = inputs, list[Any](), list[CellState]()
        for name, state, kept in zip(cell_names, states, masks, strict=True):
            h, end, cache = self._cell.forward(p[name], _apply_dropout(x, kept, self.dropout), state, keep)
            x = h if keep is None else h * keep
            final_states.append(end)
            caches.append(cache)
        return x, final_states, caches


def _apply_dropout(x: Array, mask: Array | None, rate: float) -> Array:
    return x if mask is None else apply_dropout(x, mask, rate)


@dataclass(frozen=True)
class SimpleRNN(_Recurrent):
    """Elman recurrent layer: `h_t = tanh(x_t W + h_{t-1} U + b)`, starting from h = 0.

    Shapes: input (N, T, D); output (N, H) or (N, T, H); parameters W (D, H), U (H, H), b (H,).

    Args:
        units: Size H of the hidden state.
        layers: Number of stacked layers.
        bidirectional: Whether to also run backward in time and concatenate both outputs, giving 2 H features.
        return_sequences: Whether to return the output of every step instead of only the last unmasked one.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        truncate: Number of steps after which gradients are cut (truncated BPTT). None backpropagates through all steps.
        recompute: Whether to store only every sqrt(T)-th state and recompute the rest during backward. This saves
            memory for about a third more time (Chen et al. 2016).
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
        recurrent_init: Initializer for the recurrent weights U.
        dropout: Dropout rate between stacked layers.
        memory_mb: Budget in MiB for the states and activations of one training pass. What does not fit is recomputed,
            whatever `recompute` says (Gruslys et al. 2016). Dropout masks, input and output sequences (of each layer,
            if bidirectional) and their gradients are extra.
    """

    _cell_type = ElmanCell


@dataclass(frozen=True)
class GRU(_Recurrent):
    """Gated recurrent unit layer (Cho et al. 2014).

    Each gate uses its own slice of the parameters, in the order r, z, n. As in PyTorch, the reset gate is applied after
    the product with U::

        r, z = sigmoid(x_t W + h_{t-1} U + b)
        n = tanh(x_t W + b + r * (h_{t-1} U + bU))
        h_t = (1 - z) * n + z * h_{t-1}

    Shapes: input (N, T, D); output (N, H) or (N, T, H); parameters W (D, 3 H), U (H, 3 H), b (3 H,), bU (H,).

    Args:
        units: Size H of the hidden state.
        layers: Number of stacked layers.
        bidirectional: Whether to also run backward in time and concatenate both outputs, giving 2 H features.
        return_sequences: Whether to return the output of every step instead of only the last unmasked one.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        truncate: Number of steps after which gradients are cut (truncated BPTT). None backpropagates through all steps.
        recompute: Whether to store only every sqrt(T)-th state and recompute the rest during backward. This saves
            memory for about a third more time (Chen et al. 2016).
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
        recurrent_init: Initializer for the recurrent weights U, applied to each gate.
        dropout: Dropout rate between stacked layers.
        memory_mb: Budget in MiB for the states and activations of one training pass. What does not fit is recomputed,
            whatever `recompute` says (Gruslys et al. 2016). Dropout masks, input and output sequences (of each layer,
            if bidirectional) and their gradients are extra.
    """

    _cell_type = GRUCell


@dataclass(frozen=True)
class LSTM(_Recurrent):
    """Long short-term memory layer (Hochreiter and Schmidhuber 1997).

    Each gate uses its own slice of the parameters, in the order o, i, f, g. The states start at 0 and the forget gate's
    bias at 1::

        o, i, f = sigmoid(x_t W + h_{t-1} U + b)
        g = tanh(x_t W + h_{t-1} U + b)
        c_t = f * c_{t-1} + i * g
        h_t = o * tanh(c_t)

    Shapes: input (N, T, D); output (N, H) or (N, T, H); parameters W (D, 4 H), U (H, 4 H), b (4 H,). They are named by
    layer and direction: `l0/W`, `l0_reverse/W`, `l1/W` and so on.

    Args:
        units: Size H of the hidden state.
        layers: Number of stacked layers.
        bidirectional: Whether to also run backward in time and concatenate both outputs, giving 2 H features.
        return_sequences: Whether to return the output of every step instead of only the last unmasked one.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        truncate: Number of steps after which gradients are cut (truncated BPTT). None backpropagates through all steps.
        recompute: Whether to store only every sqrt(T)-th state and recompute the rest during backward. This saves
            memory for about a third more time (Chen et al. 2016).
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
        recurrent_init: Initializer for the recurrent weights U, applied to each gate.
        dropout: Dropout rate between stacked layers.
        memory_mb: Budget in MiB for the states and activations of one training pass. What does not fit is recomputed,
            whatever `recompute` says (Gruslys et al. 2016). Dropout masks, input and output sequences (of each layer,
            if bidirectional) and their gradients are extra.

    Example:
        >>> LSTM(32, bidirectional=True, return_sequences=True).out_shape((20, 8))
        (20, 64)
    """

    _cell_type = LSTMCell
