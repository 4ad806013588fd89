"""A record of the batches that Spark tasks pass to a model."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pandas as pd

from sparkdl.read.spark.arrow_function import create_udf

COLUMNS = ["task", "rows", "chars", "start", "end"]


def read_ledger(path: Path) -> pd.DataFrame:
    """Return the rows, the characters of the first feature and the times of each batch."""
    return pd.read_csv(path, names=COLUMNS) if path.exists() else pd.DataFrame(columns=COLUMNS)


@contextmanager
def record_batches(path: Path, *, char_s: float = 0.0, fail_after: int | None = None) -> Iterator[None]:
    """Let the models of the block's queries append their batches to `path`.

    A batch also sleeps for `char_s` per character. Once `fail_after` rows are recorded, each further batch fails.
    """

    def create_recording_udf(function, return_type):
        def record(arguments):
            from pyspark import TaskContext

            for batch in arguments:
                if fail_after is not None and os.path.exists(path):
                    with open(path) as file:
                        assert sum(int(line.split(",")[1]) for line in file) < fail_after, "the job is stopped"
                chars = sum(len(str(value)) for value in batch[0].to_pylist())
                start = time.time()
                with open(path, "a") as file:
                    task = TaskContext.get().taskAttemptId()
                    file.write(f"{task},{len(batch[0])},{chars},{start},{start + chars * char_s}\n")
                time.sleep(chars * char_s)
                yield batch

        return create_udf(lambda arguments: function(record(arguments)), return_type)

    with patch("sparkdl.api.inference.spark.create_udf", create_recording_udf):
        yield
