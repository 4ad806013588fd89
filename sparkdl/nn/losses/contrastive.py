"""The in-batch contrastive loss, which compares each row's query with the texts of the other rows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Loss, resolve_sample_weights

ABSENT = 0  # the ID of a hard negative that a row does not have
GROUP_SIZE = 32  # also that of validation and evaluation, if training compares whole minibatches
CHUNK_QUERIES = 128  # that are ranked at once, so that memory grows only linearly with the rows
MIN_NORM = 1e-12


@dataclass(frozen=True)
class InBatchContrastive(Loss):
    """Cross-entropy of picking each query's positive among a group of rows (InfoNCE; van den Oord et al. 2018).

    This is sentence-transformers' MultipleNegativesRankingLoss. The candidates c are the positives and hard negatives
    of all rows in the group::

        loss_n = -log softmax_c(scale * cos(query_n, c))[positive_n]

    A candidate does not count as a negative if it equals the query or one of the query's positives in the group. The
    predictions are the cosine similarities of each query with the other texts of its row.

    Shapes: outputs (N, K, D), the embeddings of the query, the positive and K - 2 hard negatives. Targets (N, K) are
    IDs that are equal for equal texts, and 0 for an absent hard negative. The task "text_pairs" supplies both.

    If all rows of an update form one group, allreduce gathers the embeddings of all workers, and tree aggregation runs
    a second job and forward pass per step. Microbatches and gradient accumulation keep the gradient exact, at the cost
    of another forward pass. A group of a fixed `group_size` runs on one worker, without microbatches. Validation and
    `evaluate` use groups of 32 rows. So does a fit with a custom network or strategy, `training.virtual_workers`,
    `training.scale_lr` or `strategy.redundant`.

    The text columns may differ in `max_length` and `prompt`. If the encoder's pooling excludes the prompt, all prompts
    must have the same number of tokens.

    Args:
        scale: Factor on the cosine similarities, the inverse of the temperature.
        group_size: Approximate number of rows that are compared with each other. `fit` divides each minibatch into
            groups that do not depend on the number of workers. With None, the rows of an update form one group.
            "auto" lets the task "text_pairs" choose None, and otherwise means 32.
    """

    scale: float = 20.0
    group_size: int | Literal["auto"] | None = "auto"

    def __post_init__(self) -> None:
        if not 0 < self.scale < math.inf:
            raise InvalidValueError(f"InBatchContrastive(scale={self.scale}): the scale must be finite and positive.")
        if self.group_size not in (None, "auto"):
            check_positive("InBatchContrastive", "group_size", self.group_size)

    @property
    def resolved_group_size(self) -> int | None:
        """The value of `group_size`, with the plain default in place of "auto"."""
        return GROUP_SIZE if self.group_size == "auto" else self.group_size

    @property
    def compared_rows(self) -> int:
        return self.resolved_group_size or GROUP_SIZE

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        if y.shape != z.shape[:2]:
            raise InvalidValueError(f"InBatchContrastive needs one ID per text, shape {z.shape[:2]}; got {y.shape}.")
        w = resolve_sample_weights(w, len(z))
        if not w.any():
            return 0.0, 0.0, np.zeros_like(z)
        u, norms = _normalize(z.astype(np.float64))
        du = np.zeros_like(u)
        loss = 0.0
        for own, similarities in compare_with_candidates(z, y, w):
            logits = self.scale * similarities
            logits -= logits.max(axis=1, keepdims=True)
            log_p = logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))
            is_positive = own[:, None] == np.arange(log_p.shape[1])
            loss -= w[own] @ log_p[is_positive]
            dcos = self.scale * w[own, None] * (np.exp(log_p) - is_positive)
            du[own, 0] = dcos @ _list_candidates(u)
            du[:, 1:] += (dcos.T @ u[own, 0]).reshape(-1, len(z), z.shape[2]).swapaxes(0, 1)
        dz = (du - u * (u * du).sum(axis=2, keepdims=True)) / norms
        return float(loss), float(w.sum()), dz.astype(z.dtype)

    def to_predictions(self, z: Array) -> Array:
        u, _ = _normalize(z)
        return np.asarray((u[:, :1] * u[:, 1:]).sum(axis=2))

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        return (out_shape[0] - 1,)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) != 2 or out_shape[0] < 2 or target_shape not in (None, out_shape[:1]):
            raise InvalidValueError(
                "InBatchContrastive needs outputs (K, D) and targets (K,) for the K >= 2 texts of a row; got "
                f'{tuple(out_shape)} and {target_shape}. Use the task "text_pairs" with the default model, "tabular".'
            )


def shares_negatives(loss: object) -> bool:
    """Return whether a loss ranks each query against all texts of an update."""
    return isinstance(loss, InBatchContrastive) and loss.group_size is None


def compare_with_candidates(z: Array, ids: Array, w: Array) -> Iterator[tuple[Array, Array]]:
    """Yield the indices (Q,) of a chunk of rows, and the cosine similarities of their queries with all candidates.

    `z` (N, K, D) holds the embeddings, and the similarities have the shape (Q, (K - 1) N). Column n is the positive of
    row n. Any other candidate that is not a true negative of the query gets -inf. Rows with the weight 0 are skipped,
    because other workers rank their queries.
    """
    u, _ = _normalize(z.astype(np.float64))
    vectors = _list_candidates(u)
    texts, text_index = np.unique(_list_candidates(ids), return_inverse=True)
    rows = np.flatnonzero(w)
    for start in range(0, len(rows), CHUNK_QUERIES):
        own = rows[start : start + CHUNK_QUERIES]
        queries, query_index = np.unique(ids[own, 0], return_inverse=True)
        pairs = np.flatnonzero(np.isin(ids[:, 0], queries))
        is_known = (texts == queries[:, None]) | (texts == ABSENT)
        is_known[np.searchsorted(queries, ids[pairs, 0]), text_index[pairs]] = True
        is_excluded = is_known[query_index][:, text_index]
        is_excluded[np.arange(len(own)), own] = False
        yield own, np.where(is_excluded, -np.inf, u[own, 0] @ vectors.T)


def _list_candidates(rows: Array) -> Array:
    """Rearrange (N, K, ...) as ((K - 1) N, ...): all positives, then each column of hard negatives."""
    return rows[:, 1:].swapaxes(0, 1).reshape(-1, *rows.shape[2:])


def _normalize(z: Array) -> tuple[Array, Array]:
    """Return unit vectors along the last axis, and the divisors. A zero vector stays zero."""
    norms = np.linalg.norm(z, axis=-1, keepdims=True)
    norms[norms < MIN_NORM] = 1
    return z / norms, norms
