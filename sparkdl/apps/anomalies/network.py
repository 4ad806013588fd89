"""The denoising network and its loss.

Each column has one discrete state, which is its category or else whether it is present, and numbers and times also
have real values. The network outputs [restored values | logits of the states | clean values | clean states], so that
the loss needs no targets. A detector appends [logits that the values are corrupted | the noise in the values]. Saved
models name the classes of this module, which must therefore not move.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.data.shards.hashing import GOLDEN, hash_rows, mix64
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.layer import Params, ParamSpec, add_memory_cost
from sparkdl.nn.losses.basic import resolve_sample_weights

MAX_STATES = 1024  # of a categorical column; rarer values count as unseen
PRESENT = 1  # the state of a number or a time, and otherwise 0
CATEGORY_NOISE = 0.15  # probability that a state is drawn anew
PRESENCE_NOISE = 0.04
STATE_WEIGHT = 0.5  # of a state's cross-entropy against a value's squared error
NOISE_RESOLUTION = 0.5  # in standard deviations; a value with less noise counts as partly corrupted
DETECTION_WEIGHT = 2.0  # of a value's cross-entropy against its squared error, in training and in the score
VALUE_SHARE = 0.25  # of the values' terms in a detector's score, which keeps their balance with the states' terms
TAIL_START = 1.5  # in standard deviations from the mean


def draw_noise_key(ctx: nn.Ctx) -> Array:
    """Draw the uint64 key (1,) that all rows of a step share."""
    if ctx.rng is None:
        raise InvalidValueError("The denoiser draws random numbers in training; pass Ctx(train=True, rng=...).")
    return np.random.SeedSequence(ctx.step_key or int(ctx.rng.integers(2**63))).generate_state(1, np.uint64)


def draw_uniform(x: Array, ctx: nn.Ctx, count: int) -> Array:
    """Draw float32 numbers (N, count) in (0, 1) that depend only on the seed, the step and each row of x (N, D).

    A row thus gets the same noise wherever it is computed. Outside a training step, the context's generator decides.
    """
    rows = mix64(hash_rows(np.ascontiguousarray(x).view(np.uint8)) ^ draw_noise_key(ctx))
    bits = mix64(rows[:, None] + GOLDEN * np.arange(1, (count + 1) // 2 + 1, dtype=np.uint64)).view(np.uint32)
    return np.asarray(((bits[:, :count] >> 9).astype(np.float32) + 0.5) * np.float32(2.0**-23))


def _softplus(x: Array) -> Array:
    return np.asarray(np.maximum(x, 0) + np.log1p(np.exp(-np.abs(x))))  # several times as fast as np.logaddexp


@dataclass(frozen=True)
class Denoiser(nn.Layer):
    """Corrupts the rows in training, and restores them.

    Args:
        inputs: The columns of a row.
        positions: Where in a row the V values are that the network reads, in ascending order.
        bounds: For each of those values, the magnitude at which the network's input is clipped.
        hidden: Width of the hidden layers.
        dim: Width of the bottleneck. With 0 there is none, and the network predicts a correction to its input.
        noise: Largest standard deviation of the noise. 0 also leaves the states unchanged.
        embeds: Whether to output the bottleneck, or else the last hidden layer, instead.
        detects: Whether to also classify each value as clean or corrupted.
    """

    inputs: Sequence[Input]
    positions: Sequence[int]
    bounds: Sequence[float]
    hidden: int
    dim: int
    noise: float
    embeds: bool = False
    detects: bool = False

    reads_raw_inputs = True

    def __post_init__(self) -> None:
        for name in ("inputs", "positions", "bounds"):
            object.__setattr__(self, name, tuple(getattr(self, name)))

    def build_loss(self, **options: float) -> DenoisingLoss:
        """Build the loss that reads this network's outputs."""
        owners = tuple(self._owners.tolist())
        return DenoisingLoss(owners, tuple(self._counts.tolist()), detects=self.detects, **options)

    def out_shape(self, in_shape: Shape) -> Shape:
        if self.embeds:
            return (self.dim or self.hidden,)
        return ((4 if self.detects else 2) * len(self.positions) + int(self._counts.sum()) + len(self.inputs),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        values = len(self.positions)
        width = self._head_width
        shapes = {"hidden": (self.hidden, self.hidden)}
        if self.dim:
            shapes |= {"code": (self.hidden, self.dim), "expand": (self.dim, self.hidden)}
            shapes |= {"decode": (self.hidden, self.hidden)}
        by_layer = {name: nn.Dense(units).declare_params((fan_in,)) for name, (fan_in, units) in shapes.items()}
        specs = {f"{name}/{key}": spec for name, own in by_layer.items() for key, spec in own.items()}
        specs["input/b"] = ParamSpec((self.hidden + self.dim,), nn.initializers.Zeros())
        # A row of a table E holds the input weights, the output weights and the output bias of a value or a state.
        # Fine-tuning appends rows for new categories.
        rows = {"numbers": values + 2 * int((~self._is_category).sum())}
        rows |= {f"column_{i}": int(self._counts[i]) for i in np.flatnonzero(self._is_category)}
        init = nn.initializers.RandomNormal(1 / math.sqrt(self.hidden + len(self.inputs)))
        if self.detects:
            specs["detect/W"] = ParamSpec((width, values), init)
            specs["detect/b"] = ParamSpec((values,), nn.initializers.Zeros())
        return specs | {f"{name}/E": ParamSpec((count, 2 * width + 1), init) for name, count in rows.items() if count}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        madds = sum(math.prod(spec.shape) for spec in self.declare_params(in_shape).values())
        return add_memory_cost(self, in_shape, Cost(madds=madds, work=2 * madds, depth=6))

    def forward(self, p: Params, x: Any, ctx: nn.Ctx) -> Any:
        x = nn.stop_gradient(x)
        dtype = p["input"]["b"].dtype
        clean, states = self._split(x)
        values, observed = self._corrupt(x, clean, states, ctx) if ctx.train and self.noise else (clean, states)
        noise = values - clean
        values = values.clip(-self._bounds, self._bounds).astype(dtype)
        marks = np.zeros((len(x), self._counts.sum()), dtype)
        np.put_along_axis(marks, self._starts + observed, 1, axis=1)
        marks[:, self._starts[~self._is_category] + PRESENT] = 0  # constant inputs would only slow training

        table = self._join_tables(p)
        width = self._head_width
        first = np.concatenate([values, marks], axis=1) @ table[:, :width] + p["input"]["b"]
        h = self._apply_dense(p, "hidden", nn.apply_layer(nn.ReLU(), {}, first[:, : self.hidden], ctx), ctx)
        if self.dim:  # with linear paths into and out of the bottleneck, the network includes PCA
            code = nn.apply_layer(nn.Dense(self.dim), p["code"], h, ctx) + first[:, self.hidden :]
            if self.embeds:
                return code
            h = self._apply_dense(p, "decode", self._apply_dense(p, "expand", code, ctx), ctx)
            h = np.concatenate([h, code], axis=1)
        elif self.embeds:
            return h
        z = h @ table[:, width:-1].T + table[:, -1]
        z = z + self._build_offsets(values, observed)
        outputs = [z, clean.astype(dtype), states.astype(dtype)]
        if self.detects:
            outputs += [nn.apply_layer(nn.Dense(len(self.positions)), p["detect"], h, ctx), noise.astype(dtype)]
        return np.concatenate(outputs, axis=1)

    def list_product_weights(self, in_shape: Shape) -> Sequence[str]:
        return [name for name in self.declare_params(in_shape) if name.endswith("/W")]

    def _join_tables(self, p: Params) -> Any:
        """Return one table with a row for each value and then for each state."""
        tables = [p[name]["E"] for name in p if name == "numbers" or name.startswith("column_")]
        return np.concatenate(tables)[self._table_order] if len(tables) > 1 else tables[0]

    def _apply_dense(self, p: Params, name: str, x: Any, ctx: nn.Ctx) -> Any:
        return nn.apply_layer(nn.ReLU(), {}, nn.apply_layer(nn.Dense(self.hidden), p[name], x, ctx), ctx)

    def _split(self, x: Array) -> tuple[Array, Array]:
        """Return the values (N, V) and the states (N, columns) of encoded rows."""
        first = x[:, self._input_starts]
        categories = np.where(first < MAX_STATES, first, UNSEEN)
        is_present = np.logical_or.reduceat(x != 0, self._input_starts, axis=1)
        return x[:, list(self.positions)], np.where(self._is_category, categories, is_present).astype(np.intp)

    def _corrupt(self, x: Array, values: Array, states: Array, ctx: nn.Ctx) -> tuple[Array, Array]:
        """Add Gaussian noise to some values and redraw some states. Each row has its own share and level of noise."""
        widths = [1, 1, *[values.shape[1]] * 3, *[states.shape[1]] * 2]
        u = draw_uniform(x, ctx, sum(widths))
        share, level, hit, radius, angle, redraw, choice = np.split(u, np.cumsum(widths[:-1]), axis=1)
        normal = np.sqrt(-2 * np.log(radius)) * np.cos(2 * np.pi * angle)
        states = np.where(redraw < self._redraw_rates, (choice * self._counts).astype(np.intp), states)
        return (values + self.noise * level * (hit < share**2) * normal) * states[:, self._owners], states

    def _build_offsets(self, values: Array, observed: Array) -> Array:
        """Return what is added to the outputs, so that the network need not learn to copy its input."""
        offsets = np.zeros((len(values), values.shape[1] + self._counts.sum()), values.dtype)
        if not self.dim:
            offsets[:, : values.shape[1]] = values
        np.put_along_axis(offsets, values.shape[1] + self._starts + observed, self._evidence, axis=1)
        return offsets

    @cached_property
    def _evidence(self) -> Array:
        """For each column, the log-likelihood of the observed state, which turns the logits into the posterior's."""
        rates = self._redraw_rates
        evidence: Array = np.log1p(self._counts * (1 - rates) / rates)
        if self.dim:  # only the presence of a value may bypass the bottleneck
            evidence[self._is_category] = 0
        return evidence

    @property
    def _head_width(self) -> int:
        return self.hidden + self.dim

    @cached_property
    def _input_starts(self) -> Array:
        return np.array([at.start for _, at in Inputs(self.inputs).iter_column_slices()])

    @cached_property
    def _bounds(self) -> Array:
        return np.array(self.bounds)

    @cached_property
    def _is_category(self) -> Array:
        return np.array([column.size > 0 for column in self.inputs])

    @cached_property
    def _counts(self) -> Array:
        """The number of discrete states of each column."""
        return np.array([min(column.size, MAX_STATES) or 2 for column in self.inputs])

    @cached_property
    def _starts(self) -> Array:
        return np.asarray(np.cumsum(self._counts) - self._counts)

    @cached_property
    def _redraw_rates(self) -> Array:
        return np.where(self._is_category, CATEGORY_NOISE, PRESENCE_NOISE)

    @cached_property
    def _owners(self) -> Array:
        """The column (V,) of each value."""
        return np.repeat(np.arange(len(self.inputs)), [column.width for column in self.inputs])[list(self.positions)]

    @cached_property
    def _table_order(self) -> Array:
        """The row of the concatenated tables for each value and then for each state."""
        is_category = np.append(np.zeros(len(self.positions), bool), np.repeat(self._is_category, self._counts))
        return np.argsort(np.argsort(is_category, kind="stable"))


@dataclass(frozen=True)
class DenoisingLoss(nn.Loss):
    """The mean over the columns of the values' squared errors and the state's cross-entropy. Targets are ignored.

    Its prediction is one error per row.

    A network learns to explain the anomalies among its training rows too. A detector's error therefore adds two kinds
    of evidence: the negative log-probability that a value is clean given its row, and the value's distance into the
    tails of its column, which training cannot reduce. The first grows slowly, so that it does not drown the second.

    Args:
        owners: The column of each value.
        counts: The number of states of each column.
        prior: Weight in a row's error of the squared distances by which the values exceed `tail_start` in magnitude.
        contamination: The share of the training rows whose error is to exceed `threshold`.
        threshold: The error above which a row is flagged, once it is calibrated.
        detects: Whether the network also classifies each value as clean or corrupted.
    """

    owners: Sequence[int] = ()
    counts: Sequence[int] = ()
    prior: float = 0.0
    contamination: float = 0.0
    threshold: float | None = None
    detects: bool = False

    def __post_init__(self) -> None:
        for name in ("owners", "counts"):
            object.__setattr__(self, name, tuple(getattr(self, name)))

    @property
    def tail_start(self) -> float:
        """The absolute z-score above which a value raises the anomaly score, regardless of the other columns."""
        return TAIL_START if self.detects else 0.0

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        restored, logits, clean, states = self.split(z)
        weights = resolve_sample_weights(w, len(z))
        is_present = states[:, self._owners].astype(z.dtype)
        residuals = (restored - clean) * is_present
        log_p = self._compute_log_probabilities(logits)
        at = np.arange(len(z))[:, None], self._starts + states
        losses = np.square(residuals) @ self._value_weights - STATE_WEIGHT * log_p[at].sum(axis=1)
        dlogits = np.exp(log_p)
        dlogits[at] -= 1
        dz = np.zeros_like(z)
        predicted = np.concatenate([2 * self._value_weights * residuals, STATE_WEIGHT * dlogits], axis=1)
        dz[:, : predicted.shape[1]] = predicted
        if self.detects:
            log_odds, noise = self._split_detections(z)
            targets = np.minimum(np.square(noise / NOISE_RESOLUTION), 1)
            surprise = _softplus(log_odds)
            shares = DETECTION_WEIGHT * self._value_weights * is_present
            losses += (shares * (surprise - targets * log_odds)).sum(axis=1)
            self._split_detections(dz)[0][:] = shares * (np.exp(log_odds - surprise) - targets)
        dz *= weights[:, None] / len(self.counts)
        return float(losses @ weights) / len(self.counts), float(weights.sum()), dz

    def to_predictions(self, z: Array) -> Array:
        return np.asarray(self.compute_column_errors(z).sum(axis=1))

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        return ()

    def compute_column_errors(self, z: Array) -> Array:
        """Compute each column's part (N, columns) of the rows' errors, in float64."""
        restored, logits, clean, states = self.split(z.astype(np.float64))
        log_p = np.take_along_axis(self._compute_log_probabilities(logits), self._starts + states, axis=1)
        # The factor 1 - p makes the doubt about an ordinary state as small as the squared error of an ordinary value.
        errors = STATE_WEIGHT * np.expm1(log_p) * log_p
        terms = np.square(restored - clean) + self.prior * np.square((np.abs(clean) - self.tail_start).clip(0))
        if self.detects:
            log_odds, _ = self._split_detections(z)
            terms = VALUE_SHARE * (terms + DETECTION_WEIGHT * _softplus(log_odds.astype(np.float64)))
        if self.owners:
            columns, starts = np.unique(self._owners, return_index=True)
            errors[:, columns] += np.add.reduceat(terms * self._value_weights, starts, axis=1) * states[:, columns]
        return np.asarray(errors / len(self.counts))

    def split(self, z: Array) -> tuple[Array, Array, Array, Array]:
        """Split outputs into restored values (N, V), logits (N, states), clean values and clean states (N, columns)."""
        widths = [len(self.owners), sum(self.counts), len(self.owners), len(self.counts)]
        restored, logits, clean, states, _ = np.split(z, np.cumsum(widths), axis=1)
        return restored, logits, clean, states.astype(np.intp)

    def _split_detections(self, z: Array) -> list[Array]:
        """Slice from the outputs z the logits that each of V values is corrupted, and the added noise, both (N, V)."""
        return np.split(z[:, -2 * len(self.owners) :], 2, axis=1)

    def _compute_log_probabilities(self, logits: Array) -> Array:
        shifted = logits - np.repeat(np.maximum.reduceat(logits, self._starts, axis=1), self.counts, axis=1)
        totals = np.add.reduceat(np.exp(shifted), self._starts, axis=1)
        return np.asarray(shifted - np.repeat(np.log(totals), self.counts, axis=1))

    @cached_property
    def _owners(self) -> Array:
        return np.array(self.owners, np.intp)

    @cached_property
    def _starts(self) -> Array:
        return np.cumsum([0, *self.counts[:-1]])

    @cached_property
    def _value_weights(self) -> Array:
        """The weight (V,) of each value. The several values of a time together count as much as a number."""
        return np.asarray(1 / np.bincount(self._owners)[self._owners], np.float32)
