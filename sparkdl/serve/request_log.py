"""A log of the scored rows, as Parquet files in partition folders."""

from __future__ import annotations

import datetime as dt
import json
import logging
import math
import posixpath
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import quote

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from sparkdl._typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.credentials import redact_text
from sparkdl.serve.models import LoadedModel
from sparkdl.serve.protocol import Row
from sparkdl.storage.files import Files
from sparkdl.tasks.registry import get_task

log = logging.getLogger(__name__)

FLUSH_S = 60.0
FLUSH_BYTES = 8 << 20  # of request bodies; parsed rows take several times as much
MAX_BYTES = 8 * FLUSH_BYTES  # beyond this, the storage cannot keep up, and requests are not logged
PERIODS = {"date": "%Y-%m-%d", "timestamp": "%Y-%m-%d %H:00:00"}


class LogLayout(NamedTuple):
    """The partition column, its type among `PERIODS`, and the columns to log besides the model's inputs."""

    partition: str = "day"
    type: str = "date"
    columns: Sequence[str] = ()


class _Request(NamedTuple):
    rows: list[Row]
    outputs: Any
    size: int


class RequestLog:
    """Buffers requests, and writes them from another thread. No part of a path comes from a request.

    Attributes:
        dropped: The number of rows that were not logged, because the buffer was full or they could not be converted.
    """

    def __init__(
        self,
        files: Files,
        path: str,
        layout: LogLayout,
        clock: Callable[[], dt.datetime] = lambda: dt.datetime.now(dt.timezone.utc),
    ) -> None:
        self._files = files
        self._path = path
        self._layout = layout
        self._clock = clock
        self._lock = threading.Lock()
        self._is_due = threading.Event()
        self._pending = defaultdict[tuple[str, LoadedModel], list[_Request]](list)
        self._bytes = 0
        self.dropped = 0

    def add(self, model: LoadedModel, rows: list[Row], outputs: Any, size: int) -> None:
        """Buffer the rows of a request of `size` bytes, with the outputs from `LoadedModel.predict_for_log`."""
        value = self._clock().strftime(PERIODS[self._layout.type])
        with self._lock:
            if self._bytes >= MAX_BYTES:
                self.dropped += len(rows)
                return
            self._pending[value, model].append(_Request(rows, outputs, size))
            was_due = self._bytes >= FLUSH_BYTES  # then a write has failed, and only the timer repeats it
            self._bytes += size
            if self._bytes >= FLUSH_BYTES and not was_due:
                self._is_due.set()

    @contextmanager
    def run(self) -> Iterator[None]:
        """Write the buffer periodically, and when the block ends."""
        stop = threading.Event()

        def flush_periodically() -> None:
            while not stop.is_set():
                self._is_due.wait(FLUSH_S)
                self._is_due.clear()
                self.flush()

        thread = threading.Thread(target=flush_periodically, name="sparkdl-log")
        thread.start()
        try:
            yield
        finally:
            stop.set()
            self._is_due.set()
            thread.join()
            self.flush()

    def flush(self) -> None:
        """Write one file per partition and version. What the storage refuses stays in the buffer."""
        with self._lock:
            groups = dict(self._pending)
            self._pending.clear()
        for (value, model), requests in groups.items():
            try:
                self._write(value, model, requests)
            except OSError as e:
                log.error("cannot write the request log, and will try again: %s", redact_text(str(e)))
                with self._lock:
                    self._pending[value, model][:0] = requests
                continue
            except Exception:  # the log must never stop the server
                log.exception("cannot log %d requests", len(requests))
                with self._lock:
                    self.dropped += sum(len(request.rows) for request in requests)
            with self._lock:
                self._bytes -= sum(request.size for request in requests)

    def _write(self, value: str, loaded: LoadedModel, requests: Sequence[_Request]) -> None:
        model = loaded.model
        task = get_task(model.data, model.model.loss)
        if (outcome := task.describe_outcome()) is not None:
            rows = [row for request in requests for row in request.outputs.to_dict("records")]
            names: Sequence[str] = outcome.keys
            outputs = {task.result_column: pa.array([row[task.result_column] for row in rows])}
        else:
            rows = [row for request in requests for row in request.rows]
            names = (*loaded.columns, *self._layout.columns)
            scorer = Scorer(model.model, model.params, model.data)
            outputs = _convert_outputs(scorer, np.concatenate([request.outputs for request in requests]))
        partition = task.name_output_partition(self._layout.partition)
        # Inputs are text, because requests may give one column in different types, which Spark could not merge.
        columns = {
            name: pa.array([_to_text(row.get(name), name in loaded.image_columns) for row in rows], pa.string())
            for name in names
            if name != partition
        }
        buffer = pa.BufferOutputStream()
        pq.write_table(pa.table(columns | outputs | {"model_version": pa.repeat(loaded.version, len(rows))}), buffer)
        folder = f"{quote(partition, safe=' ')}={quote(value, safe=' ')}"
        path = posixpath.join(self._path, folder, f"requests-{uuid.uuid4().hex}.parquet")
        self._files.write_bytes(path, buffer.getvalue().to_pybytes())


def _convert_outputs(scorer: Scorer, y: Array) -> dict[str, pa.Array]:
    """Convert the result of `TrainedModel.predict` to the columns of a scored partition."""
    if y.dtype == object:  # the restored rows of an autoencoder
        return {"prediction": pa.array([_to_text(row) for row in y.tolist()], pa.string())}
    values = y.reshape(len(y), -1).astype(np.float64)
    is_invalid = np.isnan(values).any(axis=1)
    if not scorer.predicts_probabilities and values.shape[1] == 1:
        return {"prediction": pa.array(values[:, 0], mask=is_invalid)}
    if scorer.classes and values.shape[1] == 1:
        values = np.hstack([1 - values, values])
    offsets = np.arange(len(values) + 1, dtype=np.int32) * values.shape[1]
    lists = pa.ListArray.from_arrays(offsets, values.ravel()).take(pa.array(np.arange(len(values)), mask=is_invalid))
    if not scorer.predicts_probabilities:
        return {"prediction": lists}
    labels = [_to_text(label) for label in scorer.decode_labels(y).tolist()]
    return {"prediction": pa.array(labels, pa.string()), "probability": lists}


def _to_text(value: Any, is_image: bool = False) -> str | None:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return None
    if is_image:
        return "image"
    text = json.dumps(value, default=str) if isinstance(value, bool | list | dict) else str(value)
    return text.encode(errors="replace").decode()  # JSON allows lone surrogates
