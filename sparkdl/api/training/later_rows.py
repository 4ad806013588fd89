"""Choosing the time that orders the rows of a table, whose encoder then marks the rows after the training period."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np

from sparkdl.api.training.resume import StartingPoint
from sparkdl.api.training.target_statistics import count_unfilled_inputs
from sparkdl.backends.base import Shards
from sparkdl.data import DataInfo, TableEncoder
from sparkdl.data.tabular.kinds.times import TimeFeatureEncoder
from sparkdl.defaults.columns import may_mark_later_rows
from sparkdl.tasks.registry import get_task

BIRTH = re.compile(r"birth|(?<![a-z])(dob|born)(?![a-z])", re.IGNORECASE)


def mark_later_rows(shards: Shards, start: StartingPoint, is_default_model: bool) -> None:
    """Let the encoder of a new table model mark later rows, in `shards.info`. A stored model keeps its encoder."""
    info = shards.info
    encoder = info.preprocess
    if not is_default_model or not isinstance(encoder, TableEncoder):
        return
    task = get_task(info)
    has_input = may_mark_later_rows(info) if start.is_from_scratch else count_unfilled_inputs(info, start) == 1
    if not has_input or info.max_batch_rows is not None or not task.needs_label:
        return
    if (chosen := _choose_time(encoder, info)) is not None and task.build_network(info) is None:
        features = tuple(replace(chosen, marks_later=True) if each is chosen else each for each in encoder.features)
        marked = replace(encoder, features=features)
        shards.info = replace(info, preprocess=marked, shape=marked.shape)  # type: ignore[misc]


def _choose_time(encoder: TableEncoder, info: DataInfo) -> TimeFeatureEncoder | None:
    """Return the column of `valid_time`, or else the latest time that is not named like a birth date."""
    times = [each for each in encoder.features if isinstance(each, TimeFeatureEncoder) and each.knots]
    named = [each for each in times if each.column.name == info.spec.valid_time]
    candidates = named or [each for each in times if not BIRTH.search(each.column.name)]
    return max(candidates, key=lambda each: float(np.median(each.knots)), default=None)
