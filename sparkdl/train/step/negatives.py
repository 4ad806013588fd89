"""Steps of a contrastive loss whose negatives are the texts of all workers.

The workers gather their embeddings, and each ranks its own queries against all texts. That gives gradients for the
other workers' texts too, so these are summed before the backward pass. Only a worker's last forward pass keeps its
activations, and the others are repeated (gradient caching; Gao et al. 2021, arXiv:2101.06983). A text's dropout
masks depend only on the step, the column and the text, so they are the same in any pass and on any worker.

Rows are exchanged as records of their embeddings "z" (K, D), text IDs "y" (K,) and sample weight "w".
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data import ShardReader
from sparkdl.nn import Ctx, Model
from sparkdl.nn.losses.contrastive import GROUP_SIZE
from sparkdl.train.config import FitSpec
from sparkdl.train.metrics.metric_set import MetricSet
from sparkdl.train.step.hooks import Minibatch


class NegativeExchange(NamedTuple):
    """The collectives by which workers share in-batch negatives. The defaults compare only a worker's own rows.

    Attributes:
        rank: This worker's rank in the group that shares negatives.
        allgather: Returns the vectors of all workers in the group, which may differ in length.
        allreduce: Sums a vector over the group, in place.
        dz: The gradient (N, K, D) of this worker's embeddings, if the driver has compared the rows.
    """

    rank: int = 0
    allgather: Callable[[Array], list[Array]] = lambda vec: [vec]
    allreduce: Callable[[Array], None] = lambda vec: None
    dz: Array | None = None

    def gather(self, rows: Array) -> tuple[Array, slice]:
        """Allgather the embeddings, text IDs and weights in `rows`. Also return this rank's slice of the result."""
        parts = self.allgather(rows.view(np.uint8))
        start = sum(map(len, parts[: self.rank])) // rows.itemsize
        return np.concatenate(parts).view(rows.dtype), slice(start, start + len(rows))

    def accumulate_gradients(
        self, model: Model, params: Array, grad: Array, batches: Sequence[Minibatch], ctx: Ctx, metrics: MetricSet
    ) -> Array:
        """Compute the contrastive loss gradient for this worker's rows, and write it to `grad`.

        Return the metric sums of this worker's queries.
        """
        batches = [batch for batch in batches if len(batch.x)]
        sums = metrics.create_accumulator()
        dz = self.dz
        cache = None
        if dz is None:
            rows = embed_rows(model, params, batches[:-1], ctx)
            if batches:
                z, cache = model.forward(params, batches[-1].x, _seed_pass(ctx))
                rows = np.concatenate([rows, _pack_rows(z, batches[-1].y, batches[-1].w)])
            with ctx.profile_span("loss"):
                rows, own = self.gather(rows)
                dz, sums = compare_rows(metrics, rows, own)
                self.allreduce(dz.reshape(-1))
            dz = dz[own]
        grad[:] = 0
        for i, batch in reversed(list(enumerate(batches))):
            dz, last = np.split(dz, [len(dz) - len(batch.x)])
            if cache is None:
                cache = model.forward(params, batch.x, _seed_pass(ctx))[1]
            hooks = ctx.exchange if i == 0 else replace(ctx.exchange, ready=None)
            model.backward(params, cache, last, grad, ctx._replace(dx=False, exchange=hooks))
            cache = None
        return sums


def embed_rows(model: Model, params: Array, batches: Sequence[Minibatch], ctx: Ctx) -> Array:
    """Embed the minibatches without keeping activations. Return records of embeddings, text IDs and weights."""
    ctx = ctx._replace(keep=False)
    parts = [_pack_rows(model.forward(params, x, _seed_pass(ctx))[0], y, w) for x, y, w, _ in batches if len(x)]
    return np.concatenate(parts) if parts else _pack_rows(np.empty((0, *model.out_shape), params.dtype), 0, None)


def compare_rows(metrics: MetricSet, rows: Array, own: slice = slice(None)) -> tuple[Array, Array]:
    """Rank the queries in `own` against all texts. Return the gradient of all embeddings, and the metric sums."""
    w = np.zeros(len(rows))
    w[own] = rows["w"][own]
    loss, weight, dz = metrics.loss(rows["z"], rows["y"], w)
    sums = metrics.create_accumulator()
    metrics.update(sums, rows["z"], rows["y"], w, known=(loss, weight))
    sums[2] = len(w[own])
    return np.ascontiguousarray(dz), sums


def evaluate_whole_groups(fit_spec: FitSpec, reader: ShardReader, params: Array) -> tuple[Array, Array]:
    """Evaluate a shard's complete validation groups. Return their metric sums, and the leftover rows' embeddings.

    A group is `GROUP_SIZE` consecutive rows of the whole dataset, so the leftovers of all shards form groups again.
    """
    head = -sum(fit_spec.info.valid_counts[: reader.handle.part]) % GROUP_SIZE
    sums = fit_spec.metrics.create_accumulator()
    rest = []
    for span in (slice(head), slice(head, None)):
        for x, y, w in reader.iter_validation_batches(GROUP_SIZE, span):
            if len(x) == GROUP_SIZE:
                fit_spec.metrics.update(sums, fit_spec.model.predict_raw(params, x), y, w)
            else:
                rest.append(Minibatch(x, y, w))
    return sums, embed_rows(fit_spec.model, params, rest, Ctx())


def evaluate_groups(metrics: MetricSet, rows: Array) -> Array:
    """Return the contrastive metric sums of embedded rows, compared in consecutive groups of `GROUP_SIZE`."""
    groups = np.split(rows, range(GROUP_SIZE, len(rows), GROUP_SIZE))
    return np.asarray(sum(compare_rows(metrics, group)[1] for group in groups))


def _seed_pass(ctx: Ctx) -> Ctx:
    """Return a context with a fresh copy of the step's generator, so that a repeated pass draws the same noise."""
    return ctx._replace(rng=copy.deepcopy(ctx.rng))


def _pack_rows(z: Array, y: Array | int, w: Array | None) -> Array:
    fields = [("z", z.dtype, z.shape[1:]), ("y", np.float64, z.shape[1:2]), ("w", np.float64)]
    rows = np.empty(len(z), np.dtype(fields, align=True))
    rows["z"] = z
    rows["y"] = y
    rows["w"] = 1 if w is None else w
    return rows
