"""A log of the scored rows, as Parquet files in partition folders."""

from __future__ import annotations

import datetime as dt
import logging
import math
import pickle
import posixpath
import threading
import time
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain, groupby
from typing import Any, NamedTuple
from urllib.parse import quote

import pyarrow as pa
import pyarrow.parquet as pq

from sparkdl._base.credentials import redact_text
from sparkdl.serve.board import Board
from sparkdl.serve.models import LoadedModel
from sparkdl.serve.protocol import Row
from sparkdl.serve.retention import delete_expired_files
from sparkdl.serve.rows import to_text
from sparkdl.storage.files import Files

log = logging.getLogger(__name__)

FLUSH_S = 60.0
EXPIRE_S = 3600.0
FLUSH_BYTES = 8 << 20
MAX_BYTES = 8 * FLUSH_BYTES  # beyond this, the storage cannot keep up, and requests are not logged
CHUNK_BYTES = 1 << 20  # of requests that are unpickled at once, because Python objects take ten times as much
ENTRY_BYTES = 200  # the objects around a buffered request or file
PERIODS = {"date": "%Y-%m-%d", "timestamp": "%Y-%m-%d %H:00:00"}


class LogLayout(NamedTuple):
    """The partition column, its type among `PERIODS`, and the columns to log besides the model's inputs."""

    partition: str = "day"
    type: str = "date"
    columns: Sequence[str] = ()


class _Request(NamedTuple):
    pickled: bytes  # the logged columns as text, and the outputs
    rows: int
    size: int


class _File(NamedTuple):
    path: str
    content: bytes
    rows: int


class RequestLog:
    """Buffers requests, and writes them from another thread. No part of a path comes from a request.

    Args:
        files: File system of `path`.
        path: The log's folder.
        layout: Its partitions and columns. The attribute of this name may be replaced.
        clock: Returns the current time in UTC.
        board: Receives the numbers of buffered and lost rows.
        keep_days: Age at which files are deleted, or None to keep them.
        max_bytes: Size of the buffer.
    """

    def __init__(
        self,
        files: Files,
        path: str,
        layout: LogLayout,
        clock: Callable[[], dt.datetime] = lambda: dt.datetime.now(dt.UTC),
        *,
        board: Board | None = None,
        keep_days: float | None = None,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        self._files = files
        self._path = path
        self.layout = layout
        self._clock = clock
        self._counts = (board or Board()).own
        self._keep_days = keep_days
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._is_due = threading.Event()
        self._pending = defaultdict[tuple[str, LoadedModel], list[_Request]](list)
        self._pending_bytes = 0
        self._unwritten = deque[_File]()
        self._bytes = 0

    @property
    def dropped(self) -> int:
        """The number of rows that were lost, because the buffer was full or they could not be converted."""
        return int(self._counts["lost_rows"])

    def add(self, model: LoadedModel, rows: list[Row], outputs: Any, size: int) -> None:
        """Buffer the rows of a request, with the outputs from `LoadedModel.predict_for_log`.

        The request counts with the memory that it takes, and at least with the `size` bytes of its body.
        """
        value = self._clock().strftime(PERIODS[self.layout.type])
        try:
            pickled = pickle.dumps(self._select_columns(model, rows, outputs))
        except Exception:  # the log must never fail a request
            log.exception("cannot log a request")
            with self._lock:
                self._counts["lost_rows"] += len(outputs)
            return
        request = _Request(pickled, len(outputs), max(size, len(pickled) + ENTRY_BYTES))
        with self._lock:
            if self._bytes + request.size > self._max_bytes:
                if not self.dropped:
                    log.error("the buffer of the request log is full, so rows are being lost")
                self._counts["lost_rows"] += request.rows
                return
            self._pending[value, model].append(request)
            self._counts["buffered_rows"] += request.rows
            self._bytes += request.size
            self._pending_bytes += request.size
            if self._pending_bytes >= FLUSH_BYTES:
                self._is_due.set()

    def _select_columns(self, loaded: LoadedModel, rows: list[Row], outputs: Any) -> tuple[dict[str, Any], Any]:
        names, rows, outputs = loaded.select_logged(rows, outputs, self.layout.columns)
        # Inputs are text, because requests may give one column in different types, which Spark could not merge.
        columns = {name: [to_text(row.get(name), name in loaded.image_columns) for row in rows] for name in names}
        return columns, outputs

    @contextmanager
    def run(self) -> Iterator[None]:
        """Write the buffer periodically, and when the block ends."""
        stop = threading.Event()

        def flush_periodically() -> None:
            expires_at = -math.inf
            while not stop.is_set():
                if time.monotonic() >= expires_at:
                    self.expire()
                    expires_at = time.monotonic() + EXPIRE_S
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

    def expire(self) -> None:
        """Delete the files that are older than `keep_days`."""
        if self._keep_days is None:
            return
        try:
            delete_expired_files(self._files, self._path, self._clock() - dt.timedelta(days=self._keep_days))
        except Exception as e:  # the log must never stop the server
            log.error("cannot delete the expired files of the request log: %s", redact_text(str(e)))

    def flush(self) -> None:
        """Write one file per partition and version. What the storage refuses stays in the buffer, as Parquet."""
        self._encode_pending()
        while self._unwritten:
            file = self._unwritten[0]
            try:
                self._files.write_bytes(file.path, file.content)
            except Exception as e:
                log.error("cannot write the request log: %s", redact_text(str(e)))
                break
            self._unwritten.popleft()
            with self._lock:
                self._bytes -= len(file.content) + ENTRY_BYTES
                self._counts["buffered_rows"] -= file.rows
        self._counts["log_is_failing"] = bool(self._unwritten)

    def _encode_pending(self) -> None:
        with self._lock:
            groups = dict(self._pending)
            self._pending.clear()
            self._pending_bytes = 0
        while groups:
            (value, model), requests = groups.popitem()
            rows = sum(request.rows for request in requests)
            try:
                file = self._encode(value, model, requests)
            except Exception:
                log.exception("cannot log %d requests", len(requests))
                file = None
            with self._lock:
                self._bytes -= sum(request.size for request in requests)
                if file is None:
                    self._counts["buffered_rows"] -= rows
                    self._counts["lost_rows"] += rows
                else:
                    self._bytes += len(file.content) + ENTRY_BYTES
                    self._unwritten.append(file)

    def _encode(self, value: str, loaded: LoadedModel, requests: Sequence[_Request]) -> _File:
        partition = loaded.task.name_output_partition(self.layout.partition)
        offsets = accumulate(len(request.pickled) for request in requests)
        chunks = groupby(zip(offsets, requests, strict=True), lambda pair: pair[0] // CHUNK_BYTES)
        tables = [_build_table(loaded, [request for _, request in chunk], partition) for _, chunk in chunks]
        table = pa.concat_tables(tables, promote_options="permissive")
        buffer = pa.BufferOutputStream()
        pq.write_table(table, buffer)
        folder = f"{quote(partition, safe=' ')}={quote(value, safe=' ')}"
        path = posixpath.join(self._path, folder, f"requests-{uuid.uuid4().hex}.parquet")
        return _File(path, buffer.getvalue().to_pybytes(), len(table))


def _build_table(loaded: LoadedModel, requests: Sequence[_Request], partition: str) -> pa.Table:
    inputs, results = zip(*(pickle.loads(request.pickled) for request in requests), strict=True)
    outputs = loaded.tabulate_logged(results)
    columns = {}
    for name in dict.fromkeys(chain.from_iterable(inputs)):  # a promotion may have added columns to the layout
        parts = (each.get(name, [None] * request.rows) for each, request in zip(inputs, requests, strict=True))
        columns[name] = pa.array(list(chain.from_iterable(parts)), pa.string())
    columns.pop(partition, None)
    rows = sum(request.rows for request in requests)
    return pa.table(columns | outputs | {"model_version": pa.repeat(loaded.version, rows)})
