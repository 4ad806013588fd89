"""The losses that compare vectors."""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.linalg import vector_norm

from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass
from sparkdl.nn.losses.contrastive import ABSENT, MIN_NORM, InBatchContrastive
from sparkdl.nn.losses.margin import Triplet
from sparkdl.nn.losses.vector import CosineDistance


@lowers(CosineDistance)
def _cosine_distance(loss: CosineDistance, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    a, b = (v[..., None].flatten(1) for v in (z, y.to(z.dtype)))
    norms = vector_norm(b, dim=1, keepdim=True)
    return sum_losses(1 - (F.normalize(a, eps=loss.eps) * (b / norms.where(norms != 0, 1))).sum(1), w)


@lowers(Triplet)
def _triplet(loss: Triplet, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    vectors = z.flatten(1).unflatten(1, (3, -1))
    differences = vectors[:, :1] - vectors[:, 1:]
    near, far = (differences.square().sum(2) if loss.squared else vector_norm(differences, dim=2)).unbind(1)
    return sum_losses((near - far + loss.margin).relu(), w)


@lowers(InBatchContrastive)
def _contrastive(loss: InBatchContrastive, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    return sum_losses(-(loss.scale * compare_with_candidates(z, y)).log_softmax(1).diagonal(), w)


def compare_with_candidates(z: Tensor, ids: Tensor) -> Tensor:
    """Return the cosine similarities (N, (K - 1) N) of the queries in z (N, K, D) with all candidates.

    Column n is the positive of row n. Any other candidate that is not a true negative of the query gets -inf.
    """
    u = normalize(z)
    queries, texts = ids[:, :1], ids[:, 1:].T.flatten()
    # Counts the rows that pair a query with a candidate's text.
    pairs = (queries == queries.T).to(z.dtype) @ (ids[:, 1:2] == texts).to(z.dtype)
    is_known = (pairs > 0) | (queries == texts) | (texts == ABSENT)
    is_own = torch.eye(*is_known.shape, dtype=torch.bool, device=z.device)
    return (u[:, 0] @ u[:, 1:].transpose(0, 1).flatten(0, 1).T).masked_fill(is_known & ~is_own, -math.inf)


def normalize(z: Tensor) -> Tensor:
    """Return unit vectors along the last axis. A zero vector stays zero."""
    norms = vector_norm(z, dim=-1, keepdim=True)
    return z / norms.where(norms >= MIN_NORM, 1)
