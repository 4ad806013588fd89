"""Prediction in this process, for any input of `TrainedModel.predict`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from sparkdl._base.inputs import concatenate_padded
from sparkdl._base.typing import Array
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.placement import read_ahead
from sparkdl.api.inference.scoring import Scorer, log_unseen_categories
from sparkdl.api.inference.single_row import RowEncoder
from sparkdl.api.inference.small_files import find_request_limit, find_row_limit
from sparkdl.compiled.dispatch import iterate_with_numpy, use_numpy_if
from sparkdl.nn.losses.graph import has_choices

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Features


class Predictor:
    """Scores a small request directly, and any other input in chunks. Threads may share an instance."""

    def __init__(self, scorer: Scorer) -> None:
        self._scorer = scorer
        self.encoder = RowEncoder(scorer.data, self._log_unseen)

    def predict(self, x: Features) -> Array:
        """Return the probabilities or values of all rows."""
        chunks = list(self._predict_chunks(x))
        return chunks[0] if len(chunks) == 1 else concatenate_padded(chunks, np.nan)

    def predict_labels(self, x: Features) -> Array:
        """Return the predicted labels. Where possible, only one chunk's probabilities are in memory at a time."""
        scorer = self._scorer
        # Tags depend on the words of their rows, and the probabilities of an SVM do not give its labels.
        if scorer.reads_rows or has_choices(scorer.model.loss):
            return scorer.predict_labels(convert_prediction_input(x, scorer.data))
        return np.concatenate(list(map(scorer.decode_labels, self._predict_chunks(x))))

    def predict_top_k(self, x: Features, k: int) -> tuple[Array, Array]:
        """Return each row's k most likely labels and their probabilities, selected chunk by chunk to save memory."""
        labels, probabilities = zip(*(self._scorer.select_top_k(y, k) for y in self._predict_chunks(x)), strict=True)
        return np.concatenate(labels), np.concatenate(probabilities)

    def _predict_chunks(self, x: Features) -> Iterable[Array]:
        scorer = self._scorer
        if scorer.samples_answers:
            return [scorer.predict(convert_prediction_input(x, scorer.data))]
        if scorer.reads_rows:
            rows = convert_prediction_input(x, scorer.data)
            return [scorer.predict(rows) if isinstance(rows, np.ndarray) else scorer.predict_steps(rows)]
        is_small, chunks = self._plan_chunks(x)
        return iterate_with_numpy(chunks) if is_small else chunks

    def _plan_chunks(self, x: Features) -> tuple[bool, Iterator[Array]]:
        """Return whether to predict x with NumPy instead of compiled kernels, and an iterator over predicted chunks.

        NumPy is chosen for inputs that are too small to repay compiling, except for a single row, where latency
        matters.
        """
        scorer = self._scorer
        if not isinstance(x, np.ndarray):
            with use_numpy_if(self._request_limit > 0):
                encoded = self.encoder.encode(x)
            if encoded is not None:
                step = scorer.max_rows_per_chunk
                parts = (encoded[start : start + step] for start in range(0, len(encoded), step))
                return 1 < len(encoded) < self._request_limit, map(scorer.predict_decoded, parts)
        rows = convert_prediction_input(x, scorer.data)
        if isinstance(rows, np.ndarray):
            is_small = rows.ndim > 0 and 1 < len(rows) < self._request_limit
        else:
            is_file = isinstance(x, str | os.PathLike) and os.path.exists(x)
            is_small, rows = read_ahead(rows, find_row_limit(scorer) if is_file else self._request_limit)
        return is_small, scorer.apply_to_chunks(scorer.predict_decoded, rows)

    @cached_property
    def _request_limit(self) -> float:
        return find_request_limit(self._scorer)

    def _log_unseen(self, x: Array) -> None:
        masks = self._scorer.find_unseen_categories(x)
        log_unseen_categories({name: int(mask.sum()) for name, mask in masks.items()}, len(x))
