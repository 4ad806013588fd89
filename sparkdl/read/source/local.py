"""The `Source` for local files and in-memory tables, which are read without Spark."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.counting import RowCounter
from sparkdl._base.resources import available_cpus, is_cluster_driver, list_local_dirs
from sparkdl._base.stopping import StopRequest, use_stop_request
from sparkdl.columns.conventions.word_rows import list_sentence_names
from sparkdl.columns.text.detection import MIN_PRESENT, SAMPLE_ROWS
from sparkdl.data.info import DataInfo
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.shards.local import LocalShards, write_local_shards
from sparkdl.data.shards.placement import Placement
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.arrow import is_list
from sparkdl.read.io.files import FileDataset, open_file_dataset
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.io.normalize import decode_arrow_encodings, find_present_values, trim_and_mask_missing
from sparkdl.read.io.options import SavedReaderSettings
from sparkdl.read.io.sentences import TagRequest
from sparkdl.read.io.spark_intervals import list_duration_features, restore_intervals
from sparkdl.read.names import list_unused, match_batch, select_sources
from sparkdl.read.source.base import Broadcast, Source, Tally
from sparkdl.read.source.frames import is_instance


class LocalSource(Source):
    """A `Source` that reads a path, a pandas DataFrame or an Arrow table without Spark."""

    def supervise(self) -> AbstractContextManager[StopRequest]:
        return use_stop_request()

    def match_columns(self, names: Sequence[str]) -> Source:
        return self

    def select(
        self, spec: DataSpec, info: DataInfo | None = None, *, like: Source | None = None, names: Sequence[str] = ()
    ) -> LocalSource:
        data = self.data
        columns = names or spec.required_columns
        if info is None and (preprocess := self.fitted.get("preprocess")) is not None:  # whose column types apply
            info = DataInfo(spec, (), (), (), (), preprocess, self.fitted["labels"])
        if isinstance(data, pa.Table) and data.schema.metadata:
            data = restore_intervals(data, list_duration_features(spec, info))
        if self.path is None:
            present = [name for name in names if select_sources(list(map(str, _list_columns(data))), [name])]
            rows = to_arrow_table(data, present or columns)
        else:
            settings = None if like is None else like.get_reader_settings()
            rows = open_file_dataset(data, spec=spec, info=info, like=settings, columns=columns)
            rows.require_columns(() if names else columns, data)
        return replace(self, rows=rows, info=info)

    def list_available_columns(self, spec: DataSpec, info: DataInfo) -> list[str]:
        if self.path is None:
            return list(map(str, _list_columns(self.data)))
        return list(open_file_dataset(self.data, spec=spec, info=info).schema.names)

    def open_candidates(
        self, draft: DataSpec, features: Sequence[str], excluded: Sequence[str], tags: TagRequest | None
    ) -> Source:
        data = self.data
        labels = draft.label_columns
        if self.path is not None:
            unused = partial(list_unused, labels, features, excluded)
            files = open_file_dataset(
                data, expected_columns=labels, text_columns=draft.text, _tags=tags, _unused=unused
            )
            return replace(self, rows=files)
        if is_instance(data, "pandas", "DataFrame"):  # an excluded column may be one that Arrow cannot convert
            names = [name for name in data.columns if isinstance(name, str)]
            data = data.assign(**dict.fromkeys(list_unused(labels, (), excluded, names)))
            excluded = [*excluded, *list_sentence_names(data.columns if tags else ())]
        return replace(self, rows=to_arrow_table(data, [*features, *labels, *excluded] if features else ()))

    def read_for(self, infos: Sequence[DataInfo]) -> pa.Table:
        columns: dict[str, Any] = {}
        for info in reversed(infos):
            names = info.evaluation_spec.required_columns
            source = self.select(info.evaluation_spec, info)
            require_columns_exactly_once(names, source.column_names)
            table = source.read_columns(names)
            columns |= zip(table.column_names, table.columns, strict=True)
        return pa.table(columns)

    def iterate_batches(self, names: Sequence[str] = ()) -> Iterator[pa.RecordBatch]:
        """Iterate over record batches of the named columns, or of all selected columns if `names` is empty."""
        rows = self.rows.select(select_sources(self.column_names, names)) if names else self.rows
        batches = rows.batches() if isinstance(rows, FileDataset) else rows.to_batches()
        return (match_batch(batch, names) for batch in batches)

    def read_columns(self, names: Sequence[str]) -> pa.Table:
        schema = pa.schema(self.get_fields([name for name in self.column_names if name in names]))
        return pa.Table.from_batches(self.iterate_batches(schema.names) if schema.names else (), schema)

    def _get_field(self, position: int) -> pa.Field:
        return self.rows.schema.field(position)

    def read_schema(self, name: str) -> pa.Schema:
        return self.rows.schema

    def get_reader_settings(self) -> SavedReaderSettings | None:
        return self.rows.choices if isinstance(self.rows, FileDataset) else None

    def read_sample(self, names: Sequence[str], count: int = SAMPLE_ROWS) -> pa.Table:
        if isinstance(self.rows, pa.Table):
            return match_batch(self.rows[:count].select(select_sources(self.column_names, names)), names)
        tables = (pa.Table.from_batches([batch[:count]]) for batch in self.iterate_batches(names) if batch.num_rows)
        return next(tables, match_batch(self.schema.empty_table(), names))

    def sample_values(self, names: Sequence[str]) -> dict[str, pa.Array]:
        batches = []
        remaining = SAMPLE_ROWS
        for batch in self.iterate_batches(names) if names else ():
            batches.append(batch[:remaining])
            if not (remaining := remaining - batches[-1].num_rows):
                break
        return {
            name: pa.concat_arrays([decode_arrow_encodings(batch[name]) for batch in batches] or [pa.nulls(0)])
            for name in names
        }

    def seek_values(self, names: Sequence[str], missing: Sequence[str]) -> dict[str, pa.Array]:
        found = dict.fromkeys(names, pa.array([], pa.string()))
        for batch in self.iterate_batches(names):
            for name in (name for name in names if len(found[name]) < MIN_PRESENT):
                texts = trim_and_mask_missing(decode_arrow_encodings(batch[name]), missing).drop_null()
                found[name] = pa.concat_arrays([found[name], texts[: MIN_PRESENT - len(found[name])]])
            if min(map(len, found.values())) == MIN_PRESENT:
                break
        return found

    def sample_rows(self, names: Sequence[str], count: int, *, lengths: bool = False) -> list[Sequence[Any]]:
        rows: list[Sequence[Any]] = []
        batches = self.iterate_batches(names)
        for part in (batch[i : i + SAMPLE_ROWS] for batch in batches for i in range(0, len(batch), SAMPLE_ROWS)):
            columns = [decode_arrow_encodings(part[name]) for name in names]
            kept = pa.record_batch([_measure_lists(each) if lengths else each for each in columns], names).drop_null()
            rows += zip(*(each[: count - len(rows)].to_pylist() for each in kept.columns), strict=True)
            if len(rows) == count:
                break
        return rows

    def sample_uniformly(self, names: Sequence[str], count: int) -> list[pa.RecordBatch]:
        rng = np.random.default_rng(0)
        kept = list[pa.RecordBatch]()
        keys = np.empty(0)
        for batch in self.iterate_batches():
            kept.append(batch)
            keys = np.append(keys, rng.random(batch.num_rows))
            if len(keys) > 2 * count:
                kept, keys = _keep_smallest_keys(kept, keys, count)
        return _keep_smallest_keys(kept, keys, count)[0] if len(keys) > count else kept

    def tally(self, names: Sequence[str], count: Tally, schema: str, purpose: str, most: int = 0) -> list[Any]:
        found = count(batch.select(names) for batch in self.iterate_batches(names))
        return [tuple(row.values()) for batch in found for row in batch.to_pylist()]

    def iterate_distinct(self, names: Sequence[str], most: int, *, flattens: bool = False) -> Iterator[list[Any]]:
        columns = (decode_arrow_encodings(batch[name]) for batch in self.iterate_batches(names) for name in names)
        return ((each.flatten() if flattens else each).unique().drop_null().to_pylist() for each in columns)

    def count_rows(self, names: Sequence[str] = ()) -> int:
        return sum(batch.num_rows for batch in self.iterate_batches(names))

    def drop_null_rows(self, names: Sequence[str], skip_blank: bool) -> Any:
        table = self.read_columns(self.column_names)
        masks = [find_present_values(table[name], skip_blank) for name in names if name in table.column_names]
        return table.filter(np.any(masks, axis=0)) if masks and not np.all(masks) else self.data

    def count_slots(self) -> int:
        return available_cpus()

    def guess_shard_count(self, spec: DataSpec, slots: int) -> int:
        return 1  # this process reads all rows

    def count_evaluation_tasks(self, info: DataInfo, row_operations: int) -> int:
        return available_cpus()

    def create_counter(self, title: str, spec: DataSpec, encoders: int) -> RowCounter:
        return RowCounter(title, sum(split.count_rows() for split in self._open_splits(spec)), encoders)

    def _find_extreme_lengths(self, name: str) -> list[int | None]:
        batches = self.iterate_batches([name]) if self.get_fields([name]) else ()
        lengths = (_measure_lists(decode_arrow_encodings(batch[name])) for batch in batches)
        return [length for each in lengths for length in pc.min_max(each).as_py().values()]

    @contextmanager
    def _open_writer(self, placement: Placement, valid: Any, broadcast: Broadcast) -> Iterator[Callable[..., Any]]:
        def write(spec: DataSpec, **options: Any) -> LocalShards:
            held_out = valid and valid.iterate_batches()
            batches = self.iterate_batches()
            shards = write_local_shards(batches, spec, placement, folder, valid=held_out, **self.fitted, **options)
            if (files := self.get_reader_settings()) is not None and (files.detected or files.options):
                shards.info = replace(shards.info, csv=files.options, detected=files.detected or shards.info.detected)
            return shards

        disk = list_local_dirs()[0] if is_cluster_driver() else None  # a node's /tmp is small
        with tempfile.TemporaryDirectory(prefix="sparkdl-", dir=disk) as folder:
            yield write


def _list_columns(table: Any) -> Any:
    return table.column_names if isinstance(table, pa.Table) else getattr(table, "columns", ())


def _measure_lists(values: pa.Array) -> pa.Array:
    """Return the length of each list. It is null for a missing list, and for any other value."""
    return pc.list_value_length(values) if is_list(values.type) else pa.nulls(len(values), pa.int64())


def _keep_smallest_keys(batches: list[pa.RecordBatch], keys: Any, count: int) -> tuple[list[pa.RecordBatch], Any]:
    """Keep the `count` rows with the smallest random keys, in order. Return the rows and their keys."""
    positions = np.sort(np.argpartition(keys, count)[:count])
    return pa.Table.from_batches(batches).take(positions).combine_chunks().to_batches(), keys[positions]
