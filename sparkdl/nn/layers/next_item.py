"""The recommender's network, which encodes a history of items and scores the catalog against it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Residual, Sequential
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.activation import GELU
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.row_sample import RowSample
from sparkdl.ops import packed_histories
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.matmul import add_matmul, matmul

ITEM_TABLE = "items/E"
LOSS, TARGETS, RANK = range(3)  # the columns of the output
EMBEDDING_INIT = RandomNormal(0.02)
INNER_DROPOUT = 0.75  # relative to the rate on the embeddings
HEAD_ITEMS = 100  # the log-uniform distribution is nearly flat over this many of the most popular items
BLOCK_ROWS = 192  # enough to repay reading the candidates, and few enough for sampled logits to stay in the CPU cache
MAX_BLOCK_LOGITS = 1 << 24
MASKED = -1e4  # a logit whose probability underflows to 0


@dataclass(frozen=True, kw_only=True)
class NextItem(Layer):
    """Predicts the items of a history from its other items, with a sampled softmax over tied item embeddings.

    With `ordered`, one causal transformer block predicts each item from the earlier ones (SASRec; Kang and McAuley
    2018), and a pooled embedding of those items is added to the attention's output. Otherwise each item is predicted
    from the pooled embedding of all others. Padding is not computed.

    Training scores every target against negatives that its forward pass shares. A step draws a group of them for each
    microbatch, because their noise does not fall with the batch size. Evaluation scores only the last item of each
    row, against the whole catalog. The softmax needs the item table, so the layer computes it.

    Shapes: input (N, L), with items from 1 and then zeros. Output (N, 3): the summed cross-entropy, the number of
    targets, and how many items score above the last one, which training estimates from the negatives.

    Args:
        items: Size of the catalog. Sampling is most efficient if popular items have low numbers.
        width: Size of an embedding.
        ordered: Whether the order of a row's items matters.
        repeats: Whether an item of the history may be the target again. If not, it is no negative either.
        negatives: Number of draws per group. A catalog of at most this size gets the exact softmax.
        dropout: Dropout rate on the embeddings.
        typical_length: Mean number of items in a row, for cost estimates. 0 assumes full rows.
    """

    sampled_table = ITEM_TABLE

    items: int
    width: int = 64
    ordered: bool = True
    repeats: bool = False
    negatives: int = 512
    dropout: float = 0.4
    typical_length: int = 0

    def __post_init__(self) -> None:
        for name in ("items", "width", "negatives"):
            check_positive("NextItem", name, getattr(self, name))
        Dropout(self.dropout)  # checks the rate

    @cached_property
    def part_layers(self) -> dict[str, Layer]:
        """The sublayers, each of which maps a matrix with one row per event.

        :meta private:
        """
        drop = Dropout(INNER_DROPOUT * self.dropout)
        mlp = Sequential([Dense(2 * self.width), GELU(), drop, Dense(self.width), drop])
        attention = {"qkv": Dense(3 * self.width), "out": Sequential([Dense(self.width), drop])}
        return {
            "input": Sequential([LayerNorm(), Dropout(self.dropout)]),
            **(attention if self.ordered else {}),
            "head": Sequential([LayerNorm(), Residual(mlp), LayerNorm()]),
        }

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) != 1 or in_shape[0] < 2:
            raise InvalidValueError(f"NextItem expects rows of at least 2 items; got shape {tuple(in_shape)}.")
        return (3,)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = {ITEM_TABLE: ParamSpec((self.items + 1, self.width), EMBEDDING_INIT)}
        if self.ordered:
            specs["positions"] = ParamSpec((in_shape[0] - 1, self.width), EMBEDDING_INIT)
        for part, layer in self.part_layers.items():
            specs |= {f"{part}/{name}": spec for name, spec in layer.declare_params((self.width,)).items()}
        return specs

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {ITEM_TABLE: range(in_shape[0])}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        length = self.typical_length or in_shape[0]
        candidates = min(self.negatives, self.items)
        madds = length * self.width * (candidates + 4 * self.width + self.ordered * (4 * self.width + 2 * length))
        return add_memory_cost(self, in_shape, Cost(madds, 2 * madds, self.width))

    def sample_rows(self, rng: np.random.Generator, groups: int = 1) -> RowSample:
        """Draw half of each group's negatives uniformly and half log-uniformly, and keep each one once.

        Dividing by the probability of being kept makes their sum an unbiased estimate of the softmax's denominator.
        """
        if self.items <= self.negatives:
            return _list_all_rows(self.items + 1)
        draws = -(-self.negatives // 2)
        span = math.log1p(self.items / HEAD_ITEMS)
        popular = (HEAD_ITEMS * np.expm1(span * rng.random((groups, draws)))).astype(np.int64)
        uniform = rng.integers(self.items, size=(groups, draws))
        padding = np.zeros((groups, 1), np.int64)
        drawn = np.hstack([padding, uniform + 1, np.minimum(popular + 1, self.items)])
        rows, positions = np.unique(drawn, return_inverse=True)
        log_missed = math.log1p(-1 / self.items) + np.log1p(-np.log1p(1 / (rows[1:] - 1 + HEAD_ITEMS)) / span)
        probabilities = np.append(1.0, -np.expm1(draws * log_missed))
        return RowSample(rows, probabilities, positions.reshape(drawn.shape) if groups > 1 else None)

    def encode(self, p: Params, items: Array, lengths: Array) -> Array:
        """Encode histories, so that an item's score is the dot product with its embedding.

        Args:
            p: The layer's parameters.
            items: The concatenated histories. An ordered history must be shorter than a row of the input.
            lengths: The number of items (N,) of each, at least 1.

        Returns:
            The encodings (N, width).
        """
        ends = np.cumsum(lengths)
        if not self.ordered:  # a placeholder stands for the item that is left out
            items = np.insert(items, ends, 0)
            lengths = lengths + 1
        return _Encoding(self, items, lengths, Ctx(keep=False)).forward(p, np.cumsum(lengths) - 1)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        table = p["items"]["E"]
        x = _check_items(x, len(table))
        is_target = (x[:, 1:] > 0) if self.ordered else (x > 0) & (x[:, 1:2] > 0)
        lengths = np.count_nonzero(is_target, axis=1)
        inputs = x[:, : is_target.shape[1]][is_target]
        targets = x[:, -is_target.shape[1] :][is_target]
        # A row's targets are its last `counts` events.
        counts = lengths if ctx.train else np.minimum(lengths, 1)
        scored = None if ctx.train else np.cumsum(lengths)[lengths > 0] - 1
        encoding = _Encoding(self, inputs, lengths, ctx)
        h = encoding.forward(p, scored)
        sample = self.choose_candidates(ctx, len(table))
        softmax = _SampledSoftmax(table, sample, h, targets if scored is None else targets[scored])
        if not self.repeats:
            owner = np.repeat(np.arange(len(x)), lengths)
            stops = np.cumsum(counts)[owner]
            starts = np.arange(len(inputs)) if self.ordered and ctx.train else stops - counts[owner]
            softmax.exclude(inputs, starts, stops)
        losses, ranks = softmax.forward(np.cumsum(counts)[counts > 0] - 1, ctx.keep)
        z = np.zeros((len(x), 3), table.dtype)
        z[:, LOSS] = np.bincount(np.repeat(np.arange(len(x)), counts), losses, len(x))
        z[:, TARGETS] = counts
        z[counts > 0, RANK] = ranks
        return z, (x.shape, counts, encoding, softmax)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, counts, encoding, softmax = cache
        if counts.any():
            encoding.backward(p, softmax.backward(np.repeat(dy[:, LOSS], counts), g["items"]["E"]), g)
        return np.zeros(shape, dy.dtype)

    def choose_candidates(self, ctx: Ctx, table_rows: int) -> RowSample:
        """Return the rows of the item table against which one forward pass scores its targets.

        :meta private:
        """
        sample = ctx.sample
        if sample is None:
            sample = self.sample_rows(ctx.rng) if ctx.train and ctx.rng else _list_all_rows(table_rows)
        return sample.choose_group(ctx.rng)


def _list_all_rows(count: int) -> RowSample:
    return RowSample(np.arange(count), np.broadcast_to(1.0, count))


def _check_items(x: Array, rows: int) -> Array:
    """Return x as indices. Raise ValueError unless each row holds items of the table and then zeros."""
    is_valid = (x >= 0) & (x < rows) & (x == np.floor(x))
    is_valid[:, 1:] &= (x[:, 1:] == 0) | (x[:, :-1] > 0)
    if not is_valid.all():
        raise InvalidValueError(
            f"NextItem expects rows of items from 1 to {rows - 1}, padded with zeros on the right; got "
            f"{x[is_valid.all(axis=1).argmin()].tolist()}."
        )
    return x.astype(np.intp)


class _Encoding:
    """One forward and backward pass of the encoder over packed histories of E events in total."""

    def __init__(self, net: NextItem, items: Array, lengths: Array, ctx: Ctx) -> None:
        self.net = net
        self.items = items
        self.lengths = lengths
        self.ctx = Ctx(ctx.train, ctx.rng, keep=ctx.keep)  # workers differ in their events, so they cannot communicate
        self.positions = packed_histories.concat_ranges(np.zeros_like(lengths), lengths)
        self.buckets = list(packed_histories.iter_buckets(lengths)) if net.ordered else []
        self.saved = dict[str, Any]()

    def forward(self, p: Params, scored: Array | None) -> Array:
        """Return the states (E, width) of all events, or only of those in `scored`."""
        h = p["items"]["E"].take(self.items, axis=0)
        if self.net.ordered:
            h += p["positions"].take(self.positions, axis=0)
            h = self._apply("input", p, h)
            attended, self.saved["attention"] = packed_histories.attend_to_past(self._apply("qkv", p, h), self.buckets)
            y = packed_histories.pool_past(h, self.buckets)
            y += self._apply("out", p, attended)
            y += h
        else:
            y = packed_histories.pool_others(self._apply("input", p, h), self.lengths)
        self.saved["scored"] = scored
        return self._apply("head", p, y if scored is None else y[scored])

    def backward(self, p: Params, dy: Array, g: Grads) -> None:
        """Add the gradients of the parameters to `g`, in place."""
        dy = self._backprop("head", p, dy, g)
        if (scored := self.saved["scored"]) is not None:
            dscored = dy
            dy = np.zeros((len(self.items), self.net.width), dy.dtype)
            dy[scored] = dscored
        if self.net.ordered:
            dh = packed_histories.pool_past(dy, self.buckets, transpose=True)
            dh += dy
            dqkv = packed_histories.attend_to_past_grad(
                self._backprop("out", p, dy, g), self.buckets, self.saved["attention"]
            )
            dh += self._backprop("qkv", p, dqkv, g)
            dh = self._backprop("input", p, dh, g)
            embed_grad(g["positions"], self.positions, dh)
        else:
            dh = self._backprop("input", p, packed_histories.pool_others(dy, self.lengths), g)
        embed_grad(g["items"]["E"], self.items, dh)

    def _apply(self, part: str, p: Params, h: Array) -> Array:
        y, self.saved[part] = self.net.part_layers[part].forward(p[part], h, self.ctx)
        return y

    def _backprop(self, part: str, p: Params, dy: Array, g: Grads) -> Array:
        return self.net.part_layers[part].backward(p[part], self.saved[part], dy, g[part], self.ctx)


class _SampledSoftmax:
    """The cross-entropy of T targets, given their states h (T, D), against the candidates of one sample.

        loss = -s_target + log(exp(s_target) + sum_{j != target} exp(s_j) / probability_j)

    The first candidate is the padding row, and its column of the logits holds s_target.
    """

    def __init__(self, table: Array, sample: RowSample, h: Array, targets: Array) -> None:
        self.sample = sample
        self.h = h
        self.targets = targets
        self.candidates = table if len(sample.rows) == len(table) else table.take(sample.rows, axis=0)
        self.positives = table.take(targets, axis=0)
        self.masked: list[Array] = []  # flat positions in the logits
        self.dlogits: list[tuple[slice, Array]] = []
        self.exclude(targets, np.arange(len(h)), np.arange(1, len(h) + 1))

    def exclude(self, items: Array, starts: Array, stops: Array) -> None:
        """Remove each item from the negatives of the targets in its range."""
        rows = self.sample.rows
        columns = np.minimum(np.searchsorted(rows, items), len(rows) - 1)
        counts = (stops - starts) * (rows[columns] == items)
        self.masked.append(packed_histories.concat_ranges(starts, counts) * len(rows) + np.repeat(columns, counts))

    def forward(self, ranked: Array, keep: bool) -> tuple[Array, Array]:
        """Return the losses (T,), and for the targets in `ranked` the estimated number of items that score higher."""
        dtype = self.h.dtype
        size = len(self.candidates)
        weights = (1 / self.sample.probabilities).astype(dtype)
        correction = np.log(weights)
        masked = np.sort(np.concatenate(self.masked))
        positive = np.einsum("td,td->t", self.h, self.positives)
        losses = np.empty(len(positive))
        ranks = np.empty(len(ranked))
        step = min(BLOCK_ROWS, -(-MAX_BLOCK_LOGITS // size))
        for start in range(0, len(positive), step):
            block = slice(start, start + step)
            logits = matmul(self.h[block], self.candidates.T, None, correction)
            first, last = np.searchsorted(masked, (start * size, block.stop * size))
            logits.put(masked[first:last] - start * size, MASKED)
            logits[:, 0] = positive[block]
            own = slice(*np.searchsorted(ranked, (start, block.stop)))
            scores = logits[ranked[own] - start]
            scores -= correction
            ranks[own] = np.greater(scores, scores[:, :1].copy(), out=scores) @ weights
            losses[block] = packed_histories.softmax_loss_in_place(logits)
            if keep:
                self.dlogits.append((block, logits))
        return losses, ranks

    def backward(self, dlosses: Array, dtable: Array) -> Array:
        """Add the gradient of the table to `dtable`, in place, and return that of h."""
        weighted = self.h * dlosses[:, None]
        dh = np.empty_like(self.h)
        dcandidates = np.zeros(self.candidates.shape, dh.dtype)
        dpositive = np.empty((len(dh), 1), dh.dtype)
        for block, dlogits in self.dlogits:
            dpositive[block] = dlogits[:, :1]
            matmul(dlogits[:, 1:], self.candidates[1:], dh[block])
            add_matmul(dlogits[:, 1:].T, weighted[block], dcandidates[1:])
        dtable[self.sample.rows] += dcandidates
        embed_grad(dtable, self.targets, dpositive * weighted)
        dh += dpositive * self.positives
        dh *= dlosses[:, None]
        return dh
