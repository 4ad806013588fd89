"""Write one data set, and check its row counts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq

from bench.data._staging import stage
from bench.data.download import Source, fetch
from bench.data.errors import PreparationError

Content = bytes | pd.DataFrame | dict[str, pd.DataFrame]


@dataclass(frozen=True)
class Dataset:
    """The recipe of a file or a folder of partitions.

    Attributes:
        path: Its place in the data folder.
        convert: Maps the paths of `sources` to a file's bytes, a table, or tables by partition name.
        sources: The public files that it is made from.
        rows: The expected rows. Those of a CSV file include its header.
        test_rows: The expected rows that the column `_test` marks.
        group_rows: The size of Parquet row groups, which decides how Spark can split the file.
    """

    path: str
    convert: Callable[..., Content]
    sources: Sequence[Source]
    rows: int
    test_rows: int = 0
    group_rows: int | None = None

    @property
    def name(self) -> str:
        """The path without its suffix."""
        return self.path.partition(".")[0]


def prepare(dataset: Dataset, folder: Path, downloads: Path, *, offline: bool = False) -> None:
    """Write a data set into `folder`. One that exists is only checked."""
    target = folder / dataset.path
    if target.exists():
        _check_rows(dataset, target, f"Delete {target}, and run the command again.")
        return
    files = [fetch(source, downloads, offline=offline) for source in dataset.sources]
    with stage(target) as staged:
        _write(dataset.convert(*files), staged, dataset.group_rows)
        _check_rows(dataset, staged, f"Use the source files that `python -m bench.data --list {dataset.name}` names.")


def _write(content: Content, path: Path, group_rows: int | None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif isinstance(content, dict):
        for partition, rows in content.items():
            _write(rows, path / partition / "part-00000.parquet", group_rows)
    else:
        table = pa.Table.from_pandas(content, preserve_index=False).replace_schema_metadata()
        pq.write_table(table, path, row_group_size=group_rows, compression="zstd")


def _check_rows(dataset: Dataset, path: Path, fix: str) -> None:
    rule = f"{dataset.path} must have {dataset.rows:,} rows, with {dataset.test_rows:,} marked as test rows"
    try:
        rows, test_rows = _count_rows(path)
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        raise PreparationError(f"{rule}; it is unreadable ({error}). {fix}") from error
    if (rows, test_rows) != (dataset.rows, dataset.test_rows):
        raise PreparationError(f"{rule}; got {rows:,} and {test_rows:,}. {fix}")


def _count_rows(path: Path) -> tuple[int, int]:
    """Count all rows, and those that `_test` marks."""
    if path.suffix == ".csv":
        return sum(map(bool, path.read_bytes().splitlines())), 0
    if path.suffix == ".npz":
        with np.load(path, allow_pickle=False) as arrays:
            return len(arrays["y"]), 0
    table = ds.dataset(path, format="parquet")
    test_rows = table.count_rows(filter=ds.field("_test")) if "_test" in table.schema.names else 0
    return table.count_rows(), test_rows
