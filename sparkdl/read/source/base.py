"""The interface through which a fit or an evaluation reads its data."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from sparkdl._base.counting import RowCounter
from sparkdl._base.stopping import StopRequest
from sparkdl.columns.labels.formats import get_label_format
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data.corrections import Corrections
from sparkdl.data.info import DataInfo
from sparkdl.data.ml_attributes import check_ml_attributes, record_ml_attributes
from sparkdl.data.shards.placement import Placement
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.grouped_split import write_with_nonempty_splits
from sparkdl.read.io.options import SavedReaderSettings
from sparkdl.read.io.sentences import TagRequest

Tally = Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]
Broadcast = Callable[[Any, Any], Any]  # (Spark session, value) -> a small reference with the attribute `value`


@dataclass(eq=False, repr=False)
class Source(ABC):
    """The input data of a fit or an evaluation: a Spark DataFrame, local files, or a table in memory.

    Create one with `open_source`. Each method reads only the columns that it is given. Call `select` or
    `open_candidates` before reading, because the types of text-file and pandas columns depend on how they are used.

    Attributes:
        data: The user's object or its conversion, as a `Task` receives it.
        rows: The opened data, whose `schema` has the ML attributes: a DataFrame, an Arrow table or a `FileDataset`.
        spark: The session of a Spark DataFrame, or None.
        path: The path of local files, or None.
        is_matrix: Whether the data is a pair of arrays that has not been converted yet.
        info: The training data of the model that the rows are read for, if there is one.
        valid: The separate validation rows.
        fitted: The arguments of `write_shards` in `sparkdl.data.spark` that a stored model or the caller supplies.
    """

    data: Any
    rows: Any
    spark: Any = None
    path: str | None = None
    is_matrix: bool = False
    info: DataInfo | None = None
    valid: Source | None = None
    fitted: Mapping[str, Any] = field(default_factory=dict)
    _splits: list[Source] = field(default_factory=list, init=False)

    @abstractmethod
    def supervise(self) -> AbstractContextManager[StopRequest]:
        """Run a block as one operation on the data, which stops if its Spark jobs are cancelled or Spark fails."""

    @abstractmethod
    def match_columns(self, names: Sequence[str]) -> Source:
        """Return a source whose matching columns are renamed to `names`. Local data is renamed when it is read."""

    @abstractmethod
    def select(
        self, spec: DataSpec, info: DataInfo | None = None, *, like: Source | None = None, names: Sequence[str] = ()
    ) -> Source:
        """Return a source that reads the columns of `spec`, or only `names` if given. Missing `names` are allowed.

        Column types and reader options follow the trained model's `info`, or the training source `like`.
        """

    @abstractmethod
    def open_candidates(
        self, draft: DataSpec, features: Sequence[str], excluded: Sequence[str], tags: TagRequest | None
    ) -> Source:
        """Return a source that reads the label columns of the provisional spec `draft` and all candidate features.

        Pass `tags` if the label may hold one tag per word. CoNLL-style files are then read as sentences.
        """

    @abstractmethod
    def read_columns(self, names: Sequence[str]) -> Any:
        """Return the named columns as a Spark DataFrame or an Arrow table, skipping names that do not exist."""

    @abstractmethod
    def read_for(self, infos: Sequence[DataInfo]) -> Any:
        """Return the columns needed to evaluate all models in `infos`, as a Spark DataFrame or an Arrow table."""

    @property
    def column_names(self) -> list[str]:
        """The names of the opened columns."""
        return list(self.rows.schema.names)

    def list_available_columns(self, spec: DataSpec, info: DataInfo) -> list[str]:
        """List all columns that `select` could read for a trained model."""
        return self.column_names

    @property
    def schema(self) -> pa.Schema:
        """The Arrow schema of the selected columns. A column that Arrow cannot represent has the null type."""
        return pa.schema(map(self._get_field, range(len(self.column_names))))

    def get_fields(self, names: Sequence[str]) -> list[pa.Field]:
        """Return the Arrow fields of the named columns, skipping missing and duplicated names."""
        counts = Counter(self.column_names)
        positions = {name: i for i, name in enumerate(self.column_names)}
        return [self._get_field(positions[name]) for name in names if counts[name] == 1]

    @abstractmethod
    def _get_field(self, position: int) -> pa.Field: ...

    @abstractmethod
    def read_schema(self, name: str) -> pa.Schema:
        """Return the schema, with its metadata, of the file or the table that a column comes from."""

    @abstractmethod
    def get_reader_settings(self) -> SavedReaderSettings | None:
        """Return the reader options and the detected formats of the files that the rows come from."""

    def get_file_formats(self) -> Mapping[str, str]:
        """Return the detected value format of each column in file order, or {} unless the rows come from text files."""
        settings = self.get_reader_settings()
        return {} if settings is None else settings.detected.get("columns", {})

    @abstractmethod
    def read_sample(self, names: Sequence[str], count: int = SAMPLE_ROWS) -> pa.Table:
        """Return up to `count` of the first rows. On Spark, binary values are cut to their first bytes."""

    @abstractmethod
    def sample_values(self, names: Sequence[str]) -> dict[str, pa.Array]:
        """Return the first values of scalar columns. On Spark, numbers may become strings, and strings are cut."""

    @abstractmethod
    def seek_values(self, names: Sequence[str], missing: Sequence[str]) -> dict[str, pa.Array]:
        """Return the first MIN_PRESENT values of scalar columns that are not null or `missing`, as trimmed strings."""

    @abstractmethod
    def sample_rows(self, names: Sequence[str], count: int, *, lengths: bool = False) -> list[Sequence[Any]]:
        """Return the first rows in which no named column is null. With `lengths`, each list becomes its length."""

    @abstractmethod
    def sample_uniformly(self, names: Sequence[str], count: int) -> list[pa.RecordBatch]:
        """Return about `count` random rows of the selected columns `names`."""

    @abstractmethod
    def tally(self, names: Sequence[str], count: Tally, schema: str, purpose: str, most: int = 0) -> list[Any]:
        """Apply the function `count` to the named columns of all rows, and return the (key, key, count) rows it yields.

        On Spark, each partition is counted separately, and the counts of equal keys are summed. `schema` declares the
        three columns in DDL, and `purpose` names the job. If `most` is set, `count` must yield only the `most` rows
        with the smallest first keys, and the summed result is limited in the same way.
        """

    @abstractmethod
    def iterate_distinct(self, names: Sequence[str], most: int, *, flattens: bool = False) -> Iterator[list[Any]]:
        """Yield batches of the values in the named columns, or of the items of their lists, without nulls.

        A value may recur in a later batch. Values after the first `most` of a column may be left out.
        """

    @abstractmethod
    def count_rows(self, names: Sequence[str] = ()) -> int:
        """Count all rows, even invalid ones. For files, this reads the columns `names`, or all selected columns."""

    @abstractmethod
    def drop_null_rows(self, names: Sequence[str], skip_blank: bool) -> Any:
        """Return the data without the rows in which all named columns are null, or blank with `skip_blank`."""

    @abstractmethod
    def count_slots(self) -> int:
        """Return how many tasks can read or train at once."""

    @abstractmethod
    def guess_shard_count(self, spec: DataSpec, slots: int) -> int:
        """Return the number of shards to write while the worker count is unknown."""

    @abstractmethod
    def count_evaluation_tasks(self, info: DataInfo, row_operations: int) -> int:
        """Return the number of tasks worth using to evaluate a network that costs `row_operations` per row."""

    @abstractmethod
    def create_counter(self, title: str, spec: DataSpec, encoders: int) -> RowCounter:
        """Create a progress counter for embedding the training and validation rows."""

    def measure_lengths(self, spec: DataSpec, name: str) -> tuple[int, int]:
        """Return the minimum and maximum length of a column's lists in the training and validation rows.

        Return (0, 0) if the column has no lists.
        """
        lengths = [n for split in self._open_splits(spec) for n in split._find_extreme_lengths(name) if n is not None]
        return min(lengths, default=0), max(lengths, default=0)

    @abstractmethod
    def _find_extreme_lengths(self, name: str) -> list[int | None]: ...

    def _open_splits(self, spec: DataSpec) -> list[Source]:
        """Return the training rows and any validation rows, which are opened when they are first needed."""
        if self.valid is not None and not self._splits:
            self._splits.append(self.valid.select(spec, self.info, like=self))
        return [self, *self._splits]

    @contextmanager
    def write_shards(self, spec: DataSpec, placement: Placement, broadcast: Broadcast) -> Iterator[Any]:
        """Write the rows to shard files for the duration of a `with` block. `broadcast` sends encoders to executors."""
        _, *valid = self._open_splits(spec)
        if spec.pads_labels:
            spec = spec.pad_labels(max(1, *self.measure_lengths(spec, spec.label_name)))
        is_varied = spec.reading.groups_copies  # until the statistics of all rows disprove it
        corrections = Corrections(known_label_format=self._find_label_format(spec), has_varied_rows=is_varied)
        with (
            self._open_writer(placement, next(iter(valid), None), broadcast) as write,
            write_with_nonempty_splits(write, spec, corrections) as shards,
        ):
            shards.info = record_ml_attributes(self.rows, shards.info)
            for split in valid:
                check_ml_attributes(split.rows, shards.info, spec.required_columns)
            yield shards

    @abstractmethod
    def _open_writer(
        self, placement: Placement, valid: Source | None, broadcast: Broadcast
    ) -> AbstractContextManager[Callable[..., Any]]:
        """Return a context manager that yields a function to write the shards for a data spec.

        The function may be called again with a corrected spec.
        """

    def _find_label_format(self, spec: DataSpec) -> str:
        """Return the number format of the label in the files that are read, or else in the model's training data."""
        files = self.get_reader_settings()
        in_files = get_label_format(files.detected, spec.label_name) if files else ""
        return in_files or (get_label_format(self.info.detected, self.info.spec.label_name) if self.info else "")
