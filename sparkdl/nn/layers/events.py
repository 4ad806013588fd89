"""The layer that reads a history of events."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, check_fields, check_positive
from sparkdl._base.inputs import join_histories
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator
from sparkdl.nn.initializers import RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.ops.events import pool_events, pool_events_grad

# Initial logarithms of the decay rates. Each head starts with one scale, and ignores the other distances.
POSITION_RATES = (2.0, 0.0, -1.5, -4.0)
AGE_RATES = (2.5, 1.0, -0.5)
MATCH_RATE = 2.0
SLOW_RATE = -5.0
RATE_GAIN = 4.0  # the logarithms must move further than other weights do
PRIOR = 0.1  # weight of a zero vector in each mean, to which the mean of only distant events shrinks
FREQUENT_VALUES = 3  # the rank at which a category's embedding is halved


@dataclass(frozen=True)
class EventPooling(Layer):
    """Embeds each event of an "events" column, and averages the embeddings of a history at several scales.

    An event becomes `h = relu([z, 1] @ U + sum_c E[index_c])`. Its distances d are its position from the end of the
    history, its age, and in each matched field its difference from the predicted row. Head k gives it the weight
    `exp(-sum_j rate_jk * d_j)`, with learned positive rates. Each head outputs the weighted mean of h, and the
    logarithm of its total weight. The cost is proportional to the number of events.

    Shapes: input (N, 1), with one encoded history per element; output (N, heads * (dim + 1)).

    Args:
        numbers: Number of numeric inputs z of an event.
        sizes: Vocabulary size of each categorical field, whose indices are sorted by descending frequency. All fields
            share one embedding table.
        has_age: Whether events have an age.
        matches: Number of fields that are compared with the row.
        dim: Embedding size.
        events: Mean length of the histories. It serves only to estimate the cost.
    """

    numbers: int = field(metadata=NATURAL)
    sizes: Sequence[int] = ()
    has_age: bool = False
    matches: int = field(default=0, metadata=NATURAL)
    dim: int = field(default=16, metadata=COUNT)
    events: int = field(default=1, metadata=NATURAL)

    def __post_init__(self) -> None:
        check_fields(self)
        object.__setattr__(self, "sizes", tuple(self.sizes))
        for size in self.sizes:
            check_positive("EventPooling", "sizes", size)

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != (1,):
            raise InvalidValueError(
                f'EventPooling takes one column of the kind "events", of shape (1,); got {tuple(in_shape)}.'
            )
        return (self.initial_rates.shape[1] * (self.dim + 1),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {
            "U": ParamSpec((self.numbers + 1, self.dim), RandomNormal((self.numbers + 1) ** -0.5)),
            "E": ParamSpec((len(self.table_scales), self.dim), RandomNormal(0.02)),
            "rates": ParamSpec(self.initial_rates.shape, Zeros()),
        }

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        first_index = self.has_age + self.matches + self.numbers
        events, lengths = join_histories(x[:, 0], first_index + len(self.sizes))
        size = sum(self.sizes)
        for index in events.T[first_index:] if len(events) else ():
            if not 0 <= index.min() <= index.max() < size:  # the kernels do not check bounds
                raise InvalidValueError(f"EventPooling takes indices in 0..{size - 1}; got {index.max():g}.")
        dtype = p["U"].dtype
        starts = np.append(0, lengths.cumsum())
        E = p["E"] * self.table_scales.astype(dtype)
        rates = np.exp(RATE_GAIN * p["rates"] + self.initial_rates.astype(dtype))
        arguments = events.astype(dtype, copy=False), starts, p["U"], E, rates
        sums, totals = pool_events(*arguments)
        y = np.concatenate([sums / (totals[..., None] + PRIOR), np.log1p(totals)[..., None]], axis=2)
        return y.reshape(len(x), *self.out_shape(x.shape[1:])), (arguments, totals, y)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        (events, starts, U, E, rates), totals, y = cache
        dy = dy.reshape(y.shape).astype(y.dtype, copy=False)
        dsums = dy[..., :-1] / (totals[..., None] + PRIOR)
        dtotals = dy[..., -1] / (1 + totals) - np.einsum("nhd,nhd->nh", dsums, y[..., :-1])
        dU, dE, drates = pool_events_grad(events, starts, U, E, rates, dsums, dtotals)
        add_gradient(get_accumulator(g, "U"), dU)
        add_gradient(get_accumulator(g, "E"), dE * self.table_scales.astype(dE.dtype))
        add_gradient(get_accumulator(g, "rates"), RATE_GAIN * drates * rates)
        return np.zeros((len(dy), 1), dy.dtype)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        madds = self.events * self.dim * (self.numbers + len(self.sizes) + self.initial_rates.shape[1])
        return add_memory_cost(self, in_shape, Cost(madds=madds, work=2 * madds, depth=2))

    @cached_property
    def table_scales(self) -> Array:
        """The scale (V, 1) of each embedding. It makes rare values learn slowly, so they do not memorize histories.

        :meta private:
        """
        ranks = np.concatenate([np.arange(size) for size in self.sizes or (1,)])
        return FREQUENT_VALUES / (FREQUENT_VALUES + ranks[:, None])

    @cached_property
    def initial_rates(self) -> Array:
        """The initial log rates (distances, heads). Each match has one head for all events and one for recent ones.

        :meta private:
        """
        heads = [{0: rate} for rate in POSITION_RATES]
        heads += [{1: rate} for rate in AGE_RATES if self.has_age]
        distances = 1 + self.has_age + self.matches
        for j in range(distances - self.matches, distances):
            heads += [{j: MATCH_RATE}, {j: MATCH_RATE, 0: POSITION_RATES[2]}]
        return np.array([[head.get(j, SLOW_RATE) for head in heads] for j in range(distances)])
