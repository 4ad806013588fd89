"""Resumable scoring of local files without Spark.

An expensive model scores the rows in chunks, and stores each chunk's predictions under a hash of its features.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import os
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress

import pyarrow as pa

from sparkdl._counting import COUNTER, RowCounter, show_count, use_value
from sparkdl.api.inference.scoring import Scorer
from sparkdl.data.io.arrow import is_text
from sparkdl.data.io.files import FileDataset
from sparkdl.data.names import select_sources
from sparkdl.data.row_cost import COPY
from sparkdl.lake.output.progress import LEAST_PARTS, MIN_ROWS, PART_ROWS, Progress, ScoringJob, warn_not_resumable
from sparkdl.storage.files import LocalFiles

log = logging.getLogger(__name__)

MAX_PART_ROWS = 1024

Results = Generator[tuple[pa.RecordBatch, pa.StructArray], None, None]  # input batches with their predictions


@contextmanager
def score_files(scorer: Scorer, files: FileDataset, job: ScoringJob | None, output: str) -> Iterator[Results]:
    """Yield an iterator of (input batch, predictions). On success, delete the predictions stored for resuming."""
    rows = sum(batch.num_rows for batch in files.batches()) if job and scorer.row_cost.is_expensive else 0
    progress = _open_progress(job, output) if job and rows >= MIN_ROWS else None
    if progress is None:
        yield _score_batches(scorer, files.batches())
        return
    size = min(max(rows // LEAST_PARTS, PART_ROWS), MAX_PART_ROWS)
    parts = (batch.slice(start, size) for batch in files.batches() for start in range(0, batch.num_rows, size))
    numbered = _number_copies(scorer, parts) if scorer.row_cost.is_sampled else parts
    with closing(_continue_scoring(scorer, numbered, rows, progress)) as results:
        yield results
    progress.delete()


def _open_progress(job: ScoringJob, output: str) -> Progress | None:
    try:
        progress = job.open_progress(LocalFiles(), os.path.abspath(output))
        progress.files.mkdirs(progress.folder)
    except OSError as error:
        warn_not_resumable(output, error)
        return None
    return progress


def _number_copies(scorer: Scorer, parts: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Number duplicate rows in the column `COPY`, so that duplicates in different chunks get different samples."""
    counts = Counter[str]()
    for part in parts:
        copies = []
        for row in map(repr, _select_features(scorer, part).to_pylist()):
            copies.append(counts[row])
            counts[row] += 1
        yield pa.record_batch([*part.columns, pa.array(copies)], [*part.schema.names, COPY])


def _select_features(scorer: Scorer, part: pa.RecordBatch) -> pa.RecordBatch:
    return part.select(select_sources(part.schema.names, [*scorer.data.scoring_spec.required_columns, COPY]))


def _score_batches(scorer: Scorer, batches: Iterable[pa.RecordBatch], start: int = 0) -> Results:
    """Yield each batch with its predictions. Error messages number the rows from `start`."""
    pending = []

    def remember_batches() -> Iterator[pa.RecordBatch]:
        for batch in batches:
            pending.append(batch)
            yield batch

    for scored in scorer.score_batches(remember_batches(), split=False, start=start):
        yield pending.pop(), scored


def _continue_scoring(scorer: Scorer, parts: Iterator[pa.RecordBatch], rows: int, progress: Progress) -> Results:
    """Yield each batch with its predictions, reusing an interrupted job's stored predictions up to the first gap."""
    done = 0
    for part in parts:
        if (stored := _read_predictions(progress, _name_file(scorer, progress, part, done))) is None:
            parts = itertools.chain([part], parts)
            break
        yield part, stored
        done += part.num_rows
    if done:
        log.warning("Continuing a stopped job: %s rows are left to score", f"{rows - done:,}")
    counter = RowCounter("scoring", rows - done)
    # A frozen encoder would count the rows too.
    with show_count(counter, uses_stderr=True), use_value(COUNTER, RowCounter("", 0)):
        for part, scored in _score_batches(scorer, parts, done):
            stream = _serialize(pa.RecordBatch.from_struct_array(scored))
            progress.files.write_bytes(_name_file(scorer, progress, part, done), stream)
            counter.tally.add(part.num_rows)
            done += part.num_rows
            yield part, scored


def _name_file(scorer: Scorer, progress: Progress, part: pa.RecordBatch, start: int) -> str:
    """Return the path that stores the predictions of the chunk `part`, which begins at row `start`."""
    features = _select_features(scorer, part)
    digest = hashlib.sha256(_serialize(features))
    texts = [column for column in features.columns if is_text(column.type)] if scorer.row_cost.decodes_image else []
    for path in itertools.chain.from_iterable(column.to_pylist() for column in texts):
        with suppress(OSError, TypeError, ValueError):  # the value is not the path of an image
            status = os.stat(path)
            digest.update(f"{status.st_size} {status.st_mtime_ns}".encode())
    return os.path.join(progress.folder, f"_{start}-{digest.hexdigest()}.arrows")  # Spark's readers skip such names


def _read_predictions(progress: Progress, path: str) -> pa.StructArray | None:
    with suppress(OSError, pa.ArrowException):
        return pa.ipc.open_stream(progress.files.read_bytes(path)).read_next_batch().to_struct_array()
    return None


def _serialize(batch: pa.RecordBatch) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as writer:
        writer.write_batch(batch)
    return bytes(sink.getvalue())
