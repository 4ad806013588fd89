"""The layer that reads a history of events."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, check_fields
from sparkdl._base.inputs import join_histories
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator
from sparkdl.nn.initializers import RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.events import pool_events, pool_events_grad

# Initial logarithms of the decay rates. Each head starts with one scale, and ignores the other distances.
POSITION_RATES = (2.0, 0.0, -1.5, -4.0)
AGE_RATES = (2.5, 1.0, -0.5)
MATCH_RATE = 2.0
SLOW_RATE = -5.0
MAX_DECAY = 30.0  # keeps the weights above the subnormal numbers
PRIOR = 0.01  # weight of a zero vector in each mean, to which the mean of only distant events shrinks
USUAL_EVENTS = 50  # per history, for cost estimates


@dataclass(frozen=True)
class EventPooling(Layer):
    """Embeds each event of an "events" column, and averages the embeddings of a history at several scales.

    An event becomes `h = relu(z @ U + b + sum_c E[index_c])`. Its distances d from the row are its position from the
    end, its age, and its difference in each matched field. Head k gives it the weight `exp(-sum_j rate_jk * d_j)`, with
    learned positive rates. Each head outputs the weighted mean of h, and the logarithm of its total weight. The cost is
    proportional to the number of events.

    Shapes: input (N, 1), with one encoded history per element; output (N, heads * (dim + 1)).

    Args:
        numbers: Number of numeric inputs z of an event.
        categories: Number of its category indices.
        size: Number of embeddings of all category fields together.
        has_age: Whether events have an age.
        matches: Number of fields that are compared with the row.
        dim: Embedding size.
    """

    numbers: int = field(metadata=NATURAL)
    categories: int = field(default=0, metadata=NATURAL)
    size: int = field(default=0, metadata=NATURAL)
    has_age: bool = False
    matches: int = field(default=0, metadata=NATURAL)
    dim: int = field(default=16, metadata=COUNT)

    def __post_init__(self) -> None:
        check_fields(self)

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != (1,):
            raise InvalidValueError(
                f'EventPooling takes one column of the kind "events", of shape (1,); got {tuple(in_shape)}.'
            )
        return (self._initial_rates.shape[1] * (self.dim + 1),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {
            "U": ParamSpec((self.numbers + 1, self.dim), RandomNormal((self.numbers + 1) ** -0.5)),
            "E": ParamSpec((max(self.size, 1), self.dim), RandomNormal(0.02)),
            "rates": ParamSpec(self._initial_rates.shape, Zeros()),
        }

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        dtype = p["U"].dtype
        first = self.has_age + self.matches
        events, lengths = join_histories(x[:, 0], first + self.numbers + self.categories)
        offsets = np.append(0, lengths.cumsum())
        positions = offsets[1:].repeat(lengths) - np.arange(1, len(events) + 1)
        distances = np.concatenate([positions[:, None], events[:, :first]], axis=1, dtype=dtype)
        z = np.concatenate([events[:, first : first + self.numbers], np.ones((len(events), 1))], axis=1, dtype=dtype)
        index = events[:, first + self.numbers :].astype(np.int64)
        rates = np.exp(p["rates"] + self._initial_rates.astype(dtype))
        weights = np.exp(-np.minimum(distances @ rates, MAX_DECAY))
        sums, h = pool_events(z, index, weights, offsets, p["U"], p["E"])
        totals = np.zeros((len(x), rates.shape[1], 1), dtype)
        totals[lengths > 0, :, 0] = np.add.reduceat(weights, offsets[:-1][lengths > 0])
        y = np.concatenate([sums / (totals + PRIOR), np.log1p(totals)], axis=2)
        cache = z, index, distances, rates, weights, offsets, h, totals, y
        return y.reshape(len(x), *self.out_shape(x.shape[1:])), cache

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        z, index, distances, rates, weights, offsets, h, totals, y = cache
        dy = dy.reshape(y.shape)
        dsums = dy[..., :-1] / (totals + PRIOR)
        dtotals = dy[..., -1] / (1 + totals[..., 0]) - (dsums * y[..., :-1]).sum(axis=2)
        dh, dweights = pool_events_grad(h, weights, offsets, dsums)
        dweights += dtotals.repeat(np.diff(offsets), axis=0)
        add_gradient(get_accumulator(g, "rates"), -rates * (distances.T @ (dweights * weights)))
        add_gradient(get_accumulator(g, "U"), z.T @ dh)
        table = g["E"]
        for column in index.T:
            embed_grad(table, np.ascontiguousarray(column), dh)
        return np.zeros((len(dy), 1), dy.dtype)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        madds = USUAL_EVENTS * self.dim * (self.numbers + self.categories + self._initial_rates.shape[1])
        return add_memory_cost(self, in_shape, Cost(madds=madds, work=2 * madds, depth=2))

    @cached_property
    def _initial_rates(self) -> Array:
        """The initial log rates (distances, heads). Each match has one head for all events and one for recent ones."""
        heads = [{0: rate} for rate in POSITION_RATES]
        heads += [{1: rate} for rate in AGE_RATES if self.has_age]
        distances = 1 + self.has_age + self.matches
        for j in range(distances - self.matches, distances):
            heads += [{j: MATCH_RATE}, {j: MATCH_RATE, 0: POSITION_RATES[2]}]
        return np.array([[head.get(j, SLOW_RATE) for head in heads] for j in range(distances)])
