"""Resumable scoring of local files without Spark.

An expensive model scores the rows in chunks, and stores each row's predictions under a hash of its features. A rerun
skips the chunks whose rows are all stored, wherever they now are in the input.
"""

from __future__ import annotations

import hashlib
import logging
import math
import os
import uuid
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress

import pyarrow as pa

from sparkdl._base.counting import COUNTER, RowCounter, show_count, use_value
from sparkdl._base.logs import inform
from sparkdl.api.inference.placement import read_ahead
from sparkdl.api.inference.row_cost import COPY, SECOND_CHARS, RowCost
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.small_files import find_row_limit
from sparkdl.columns.kinds.audio import measure_recordings
from sparkdl.compiled.dispatch import iterate_with_numpy
from sparkdl.lake.output.progress import LEAST_PARTS, MIN_ROWS, PART_ROWS, Progress, ScoringJob, warn_not_resumable
from sparkdl.read.io.files import FileDataset
from sparkdl.read.io.image_files import list_image_columns, stamp_image_file
from sparkdl.read.names import select_sources
from sparkdl.storage.files import LocalFiles, list_folder

log = logging.getLogger(__name__)

MAX_PART_ROWS = 1024
DEVICE_PART_FACTOR = 32  # so that a part has enough chunks to keep a GPU busy
SUFFIX = ".arrows"  # of files whose names start with "_", so that Spark's readers skip them

Results = Generator[tuple[pa.RecordBatch, pa.StructArray]]  # input batches with their predictions


@contextmanager
def score_files(scorer: Scorer, files: FileDataset, job: ScoringJob | None, output: str) -> Iterator[Results]:
    """Yield an iterator of (input batch, predictions). On success, delete the predictions stored for resuming."""
    rows, short_rows = _count_rows(scorer.row_cost, files) if job and scorer.row_cost.is_expensive else (0, 0.0)
    progress = _open_progress(job, output, scorer) if job and short_rows >= MIN_ROWS else None
    if progress is None:
        is_small, batches = read_ahead(files.batches(), find_row_limit(scorer))
        results = _score_batches(scorer, batches)
        yield iterate_with_numpy(results) if is_small else results
        return
    size = math.ceil(min(max(short_rows // LEAST_PARTS, PART_ROWS), MAX_PART_ROWS) * rows / short_rows)
    if scorer.choose_device(rows) == "cuda":
        size *= DEVICE_PART_FACTOR

    def read_parts() -> Iterator[pa.RecordBatch]:
        parts = (batch.slice(start, size) for batch in files.batches() for start in range(0, batch.num_rows, size))
        return scorer.number_copies(parts)

    with closing(_continue_scoring(scorer, read_parts, rows, progress)) as results:
        yield results
    progress.delete()


def _count_rows(cost: RowCost, files: FileDataset) -> tuple[int, float]:
    """Return the number of rows in the files, and the number of short rows that would cost as much to score."""
    rows = chars = 0
    for batch in files.batches():
        rows += batch.num_rows
        for name in select_sources(batch.schema.names, list(cost.text_chars)) if cost.is_audio else ():
            chars += SECOND_CHARS * measure_recordings(batch[name]).sum()
    return rows, cost.count_short_rows(rows, chars + cost.fixed_chars * rows)


def _open_progress(job: ScoringJob, output: str, scorer: Scorer) -> Progress | None:
    try:
        progress = job.open_progress(LocalFiles(), os.path.abspath(output), scorer)
        progress.files.mkdirs(progress.folder)
    except OSError as error:
        warn_not_resumable(output, error)
        return None
    return progress


def _select_features(scorer: Scorer, part: pa.RecordBatch) -> pa.RecordBatch:
    return part.select(select_sources(part.schema.names, [*scorer.data.scoring_spec.required_columns, COPY]))


def _score_batches(scorer: Scorer, batches: Iterable[pa.RecordBatch]) -> Results:
    """Yield each batch with its predictions."""
    pending = []

    def remember_batches() -> Iterator[pa.RecordBatch]:
        for batch in batches:
            pending.append(batch)
            yield batch

    for scored in scorer.score_batches(scorer.number_copies(remember_batches()), split=False):
        yield pending.pop(0), scored


def _continue_scoring(
    scorer: Scorer, read_parts: Callable[[], Iterator[pa.RecordBatch]], rows: int, progress: Progress
) -> Results:
    """Yield each chunk with its predictions, reusing those that an interrupted job has stored and storing new ones."""
    positions, stored = _read_predictions(progress)
    if positions:
        rows = sum(part.num_rows for part in read_parts() if not positions.keys() >= {*_hash_rows(scorer, part)})
        inform(log, "Continuing a stopped job: %s rows are left to score", f"{rows:,}")
    counter = RowCounter("scoring", rows)
    done = 0
    # A frozen encoder would count the rows too.
    with show_count(counter, uses_stderr=True), use_value(COUNTER, RowCounter("", 0)):
        for part in read_parts():
            keys = _hash_rows(scorer, part)
            if positions.keys() >= {*keys}:
                scored = stored.take([positions[key] for key in keys])
            else:
                (scored,) = scorer.score_batches([part], split=False, start=done)
                stream = _serialize(pa.record_batch([pa.array(keys), scored], ["key", "scored"]))
                progress.files.write_bytes(f"{progress.folder}/_{uuid.uuid4().hex}{SUFFIX}", stream)
                counter.tally.add(part.num_rows)
            done += part.num_rows
            yield part, scored


def _hash_rows(scorer: Scorer, part: pa.RecordBatch) -> list[bytes]:
    """Return a hash of each row's features, including the size and modification time of any image files they name."""
    keys = []
    features = _select_features(scorer, part)
    images = select_sources(features.schema.names, list_image_columns(None, scorer.data))
    for row in features.to_pylist():
        digest = hashlib.sha256(repr(row).encode())
        for value in map(row.get, images):
            digest.update(stamp_image_file(value.get("path") if isinstance(value, dict) else value).encode())
        keys.append(digest.digest())
    return keys


def _read_predictions(progress: Progress) -> tuple[dict[bytes, int], pa.StructArray]:
    """Return the position of each stored row by its hash, and the stored predictions."""
    batches = []
    for name in list_folder(progress.files, progress.folder):
        if name.endswith(SUFFIX):
            with suppress(OSError, pa.ArrowException):
                stream = progress.files.read_bytes(f"{progress.folder}/{name}")
                batches.append(pa.ipc.open_stream(stream).read_next_batch())
    keys = (key for batch in batches for key in batch["key"].to_pylist())
    predictions = pa.concat_arrays([batch["scored"] for batch in batches] or [pa.array([], pa.struct([]))])
    return {key: position for position, key in enumerate(keys)}, predictions


def _serialize(batch: pa.RecordBatch) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as writer:
        writer.write_batch(batch)
    return bytes(sink.getvalue())
