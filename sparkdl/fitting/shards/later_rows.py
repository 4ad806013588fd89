"""Choosing the time column that orders tabular rows, so that the encoder can flag rows after the training period.

Category dropout makes some training rows look like later rows, so that the network learns to predict later rows too.
"""

from __future__ import annotations

import re
import time
from dataclasses import replace

import numpy as np

from sparkdl.backends.base import Backend, Shards
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.times import TimeFeatureEncoder
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.shards.sample import read_first_rows
from sparkdl.fitting.shards.target_statistics import count_unfilled_inputs
from sparkdl.tasks.registry import get_task

NO_EVENT = re.compile(r"birth|expir|deadline|(?<![a-z])(dob|born|due|until)(?![a-z])", re.IGNORECASE)
MIN_KNOWN = 0.5  # of the rows
SAMPLE_ROWS = 500
MIN_ROWS = 400  # of training, to learn a second way of predicting


def mark_later_rows(shards: Shards, backend: Backend, start: StartingPoint, is_default_model: bool) -> None:
    """Let the encoder of a new table model mark later rows, in `shards.info`. A stored model keeps its encoder."""
    info = shards.info
    encoder = info.preprocess
    if not is_default_model or not isinstance(encoder, TableEncoder):
        return
    task = get_task(info)
    has_input = info.train_rows >= MIN_ROWS if start.is_from_scratch else count_unfilled_inputs(info, start) == 1
    if not has_input or encoder.has_unstructured_columns or not task.needs_label:
        return
    if task.build_network(info) is None and (chosen := _choose_time(encoder, shards, backend)) is not None:
        features = tuple(replace(chosen, marks_later=True) if each is chosen else each for each in encoder.features)
        marked = replace(encoder, features=features)
        shards.info = replace(info, preprocess=marked, shape=marked.shape)  # type: ignore[misc]


def _choose_time(encoder: TableEncoder, shards: Shards, backend: Backend) -> TimeFeatureEncoder | None:
    """Return the column of `valid_time`, or else the latest of the mostly known times that may date an event."""
    times = {each: at for each, at in encoder.iter_slices() if isinstance(each, TimeFeatureEncoder) and each.knots}
    if named := [each for each in times if each.column.name == shards.info.spec.valid_time]:
        return named[0]
    events = [each for each in times if not NO_EVENT.search(each.column.name)]
    if not events:
        return None
    x, _ = read_first_rows(shards, backend, SAMPLE_ROWS)
    estimates = {each: each.estimate_times(x[:, times[each]]) for each in events}
    medians = {each: np.nanmedian(own) for each, own in estimates.items() if np.isfinite(own).mean() >= MIN_KNOWN}
    now = time.time() * 1e6
    return max(medians, key=lambda each: (medians[each] <= now, medians[each]), default=None)
