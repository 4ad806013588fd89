"""The recommender's metrics in PyTorch. Only `sparkdl.device` imports this module."""

from __future__ import annotations

import math

from torch import Tensor

from sparkdl.apps.recommendation.ranking import RankMetric
from sparkdl.device.metric_sums import Scored, average, sums_metric
from sparkdl.nn.layers.next_item import RANK


@sums_metric(RankMetric)
def _sum_ranks(metric: RankMetric, b: Scored) -> list[Tensor]:
    ranks = (b.y if metric.is_baseline else b.z[:, RANK]).double()
    is_listed = ranks < (metric.k or math.inf)
    return average(is_listed / (ranks + 2).log2() if metric.kind == "ndcg" else is_listed, b.w)
