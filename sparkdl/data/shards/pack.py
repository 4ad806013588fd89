"""Validate input rows, convert them to their binary storage format and group them by destination shard."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.images import Size
from sparkdl._base.typing import Array
from sparkdl.columns.companions import select_identifying_bytes
from sparkdl.columns.entries import expand_vectors
from sparkdl.columns.kinds.base import EncodedCategories
from sparkdl.columns.kinds.chat import hash_prompts
from sparkdl.columns.labels.base import LabelBatch, to_fixed_binary
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.long_values import VocabularyGuard
from sparkdl.columns.matrices import get_decoded_column, read_columns_as_matrix, read_scalar_column, to_numeric_array
from sparkdl.columns.records import columns_to_structured_array
from sparkdl.columns.text.values import (
    VariableLengthKind,
    join_payloads,
    max_batch_rows,
    serialize_columns,
    serialize_variable_length_columns,
)
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.columns.vision.image_columns import read_images
from sparkdl.columns.vision.payloads import MAX_ZOOM, SMALL_VALUES, PayloadDecoder
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import (
    combine_hashes,
    combine_key_and_content_hashes,
    hash_column,
    hash_rows,
    validation_mask,
)
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import RawRowArrays, attach_variable_length_bytes, shard_batch_to_arrays
from sparkdl.data.stats.dataset import DatasetStats, StatisticsInputBatch, format_row_errors
from sparkdl.data.stats.invalid_rows import POSITION, InvalidRowCollector
from sparkdl.data.stats.time_split import find_gap_start, read_times
from sparkdl.data.storage_fields import StorageField
from sparkdl.errors import DataError
from sparkdl.read.io.normalize import null_mask

FLUSH_BYTES = 8 << 20  # buffered by a task before it emits blocks
DIGEST = StorageField((), "binary", "uint8", (8,))  # of an image's payload, which is stored as its features
FIRST_ROWS = 64  # read first to infer an undeclared shape


class ShardWriterMessage(NamedTuple):
    """A batch of rows that is sent to the writer of one shard (a worker's share of the dataset).

    `part` is the shard index, and `valid` marks validation rows. A task's last message has no rows and instead carries
    the task's dataset statistics, as JSON in `note`.
    """

    part: int
    valid: bool
    rows: pa.RecordBatch | None
    note: str | None = None


class ValidatedLabeledRows(NamedTuple):
    """The rows of a labeled batch that passed validation, as NumPy arrays.

    `rows` holds their features, targets and sample weights, and `h` their content hashes. The boolean mask `usable`
    marks their positions in the original batch.
    """

    rows: RawRowArrays
    h: Array
    usable: Array


def encode_rows_and_group_by_shard(
    batches: Iterable[pa.RecordBatch],
    packing: RowStorageSpec,
    placement: Placement,
    partition_index: int = 0,
    is_validation: bool | None = None,
) -> Iterator[ShardWriterMessage]:
    """Validate rows, convert them to the shard storage format and group them into blocks by destination shard.

    Only one input batch and about FLUSH_BYTES of output are held in memory.

    Args:
        batches: Input rows.
        packing: How the columns are read and stored.
        placement: Assignment of rows to ranks.
        partition_index: Index of the input partition. It appears in error messages and selects the shard that receives
            the statistics.
        is_validation: True if all rows are validation rows, False if all are training rows. None applies the spec's
            split.

    Yields:
        Blocks with the columns x (fixed-size bytes), y, optional weight w, optional variable-length values v and hash
        h, then one block of statistics.
    """
    packer = _ShardFormatConverter(_choose_payloads(packing), partition_index, is_validation)
    yield from group_rows_by_shard(packer.convert_batches(batches), placement)
    yield ShardWriterMessage(partition_index % len(placement.parts), False, None, packer.stats.to_json())


def _choose_payloads(packing: RowStorageSpec) -> RowStorageSpec:
    """Let images stay compressed, and whole if the fit takes random crops from them."""
    features = packing.features
    has_originals = packing.spec.crop_area and features.kind in ("image", "table")
    form: Any = "originals" if has_originals else "files"
    label = packing.label and replace(packing.label, payloads=form)
    return replace(packing, features=replace(features, payloads=form), label=label)


def group_rows_by_shard(
    batches: Iterable[tuple[pa.RecordBatch, Array]], placement: Placement
) -> Iterator[ShardWriterMessage]:
    """Group stored rows into blocks by destination shard. Each batch comes with a mask of its validation rows."""
    pending: list[tuple[pa.RecordBatch, Array]] = []
    pending_bytes = 0
    for rows, in_valid in batches:
        shard = placement.assign_rows_to_ranks(rows.column("h").to_numpy())
        pending.append((rows, 2 * shard + in_valid))
        pending_bytes += rows.nbytes
        if pending_bytes >= FLUSH_BYTES:
            yield from _split_by_shard(pending)
            pending.clear()
            pending_bytes = 0
    if pending:
        yield from _split_by_shard(pending)


def features_to_array(
    batch: pa.RecordBatch, packing: RowStorageSpec, start: int = 0, *, reports_cuts: bool = True
) -> tuple[Array, Array]:
    """Validate the feature columns of an Arrow batch and convert them to a NumPy array for prediction.

    Args:
        batch: N input rows.
        packing: How the columns are read and stored.
        start: Index of the first row, for messages.
        reports_cuts: Whether to log the lists that are truncated.

    Returns:
        The features (M, *shape) of the valid rows in their storage dtype, and a mask (N,) that selects those rows.

    Raises:
        DataError: If a row is invalid and `handle_invalid` does not allow that.
    """
    problems, field = InvalidRowCollector(batch.num_rows, start=start), packing.features
    if field.kind == "table":
        table = expand_vectors(batch, packing.spec, problems)
        x, _ = columns_to_structured_array(
            field.table, table, packing.spec.missing, problems, is_scored=True, spellings=field.spellings
        )
        payloads = serialize_variable_length_columns(field.table, batch, packing.spec.missing, problems, x)
        x = attach_variable_length_bytes(x, payloads)
    else:
        x, field = read_columns_as_matrix(field, batch, problems)
    if not reports_cuts:
        problems.truncated.clear()
    stats = DatasetStats()
    stats.add_invalid_rows(problems)
    stats._log_notices(packing)
    text = format_row_errors(stats, packing)
    if text is not None:
        raise DataError(text)
    x = x[~problems.bad] if problems.bad.any() else x
    if field.kind == "table":
        return x, ~problems.bad
    x = to_numeric_array(field, x)
    return x.reshape(len(x), *(field.shape or ())), ~problems.bad


def labeled_batch_to_arrays(
    batch: pa.RecordBatch, packing: RowStorageSpec, start: int = 0
) -> ValidatedLabeledRows | None:
    """Validate a batch and convert its features, labels and sample weights to NumPy arrays, in row order.

    Return None if no row is usable.
    """
    packer = _ShardFormatConverter(packing, 0, is_validation=True)  # validation rows add no statistics
    packer.stats.rows = start
    packed = packer.convert_batch(batch)
    if corrections := packer.stats._label_stats.correct_formats(packing._corrections):
        return labeled_batch_to_arrays(batch, replace(packing, _corrections=corrections), start)
    packer.stats._log_notices(packing)
    if text := format_row_errors(packer.stats, packing):
        raise DataError(text)
    if packed is None:
        return None
    return ValidatedLabeledRows(shard_batch_to_arrays(packed[0]), packed[0].column("h").to_numpy(), packer.usable)


class _ShardFormatConverter:
    """Validates Arrow batches and converts them to the binary format of the workers' data files (shards).

    Also collects dataset statistics. If no sample shape was declared, the first rows determine it.
    """

    def __init__(self, packing: RowStorageSpec, partition_index: int, is_validation: bool | None) -> None:
        assert packing.label is not None
        self.spec, self.features, self.label = packing.spec, packing.features, packing.label
        self._packing = packing
        self._label_kind = get_label_kind(packing.spec)
        self.stats = DatasetStats()
        self.usable: Array = np.empty(0, bool)  # valid rows of the last slice
        self._partition, self._is_validation = partition_index, is_validation
        self._categories: dict[str, EncodedCategories] = {}
        # By shard column: what the last slice stores beside or instead of the values that are hashed and measured.
        self._stored: dict[str, Array] = {}
        self._image_sizes: dict[int, Size] = {}
        self._vocabularies = VocabularyGuard(packing)

    @property
    def max_rows_per_batch(self) -> int:
        """Number of rows to convert per call, chosen so that their features take at most about FLUSH_BYTES."""
        if self.features.shape is None:
            return 1 if self.features.kind == "image" else FIRST_ROWS
        zoom = MAX_ZOOM if self.features.payloads == "originals" else 1
        rows = max(1, FLUSH_BYTES // (zoom * self.features.row_bytes))
        return min(rows, max_batch_rows(self.features.table) or rows)

    def convert_batches(self, batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[pa.RecordBatch, Array]]:
        """Apply `convert_batch` to slices of at most `max_rows_per_batch` rows."""
        for batch in batches:
            offset = 0
            while offset < batch.num_rows:
                piece = batch.slice(offset, self.max_rows_per_batch)
                offset += piece.num_rows
                if (packed := self.convert_batch(piece)) is not None:
                    yield packed

    def convert_batch(self, batch: pa.RecordBatch) -> tuple[pa.RecordBatch, Array] | None:
        """Convert a batch to the shard storage format, dropping invalid rows.

        Return the converted rows and a mask that is True for the validation set, or None if no row remains.
        """
        spec = self.spec
        positions = batch.column(POSITION).to_numpy() if POSITION in batch.schema.names else None
        if positions is not None:
            self.stats._receipt.add_positions("valid" if self._is_validation else "train", positions)
        problems = InvalidRowCollector(batch.num_rows, self._partition, self.stats.rows, positions=positions)
        self._stored = {}
        x = self._read_features(batch, problems)
        y = self._read_target_column(batch, problems)
        w = None if spec.weight is None else _read_sample_weights(spec.weight, spec.dtype, batch, problems)
        keys = {name: get_decoded_column(batch, name) for name in (*spec.key, spec.valid_column) if name}
        for name, values in keys.items():
            problems.add(name, "null", np.flatnonzero(null_mask(values)), "null")
        is_later, is_in_gap = self._find_later_rows(batch, problems)
        self.stats.add_invalid_rows(problems)
        kept = ~problems.bad & ~is_in_gap
        if spec.unlabelled is not None and self._label_kind.list_row_labels(spec):
            kept &= self._compute_labeled_row_mask(y, spec.unlabelled)
        for marker in self._packing._corrections.missing_labels:
            kept &= self._compute_labeled_row_mask(y, marker)
        self.usable = kept
        if not kept.any():
            return None
        if not kept.all():
            ok = pa.array(kept)
            x, y = x[kept], y.filter(ok)
            keys = {name: values.filter(ok) for name, values in keys.items()}
            self._categories = {name: coded.select_rows(kept) for name, coded in self._categories.items()}
            self._stored = {name: values[kept] for name, values in self._stored.items()}
            w = None if w is None else w.filter(ok)
        return self._build_output_batch(keys, np.ascontiguousarray(x), y, w, is_later[kept])

    def _find_later_rows(self, batch: pa.RecordBatch, problems: InvalidRowCollector) -> tuple[Array, Array]:
        """Return masks (N,) of the rows after the `valid_time` cutoff, and of the rows within `valid_gap` before it.

        Rows without a time are in neither mask, so they are training rows.
        """
        spec = self.spec
        if spec.valid_time is None or spec.valid_cutoff is None:
            return np.zeros(batch.num_rows, bool), np.zeros(batch.num_rows, bool)
        if spec.valid_time in spec.features:  # which decide what makes a row invalid
            problems = InvalidRowCollector(batch.num_rows)
        values = batch.column(spec.valid_time)
        times = read_times(spec, values, problems)
        is_later = times > spec.valid_cutoff
        return is_later, ~is_later & (times > find_gap_start(spec, spec.valid_cutoff, values.type))

    def _read_features(self, batch: pa.RecordBatch, problems: InvalidRowCollector) -> Array:
        if self.features.kind == "table":
            labels = batch.select(self.spec.label_columns)
            return self._read_table(expand_vectors(batch, self.spec, problems), labels, problems)
        if self.features.kind != "image":
            x, self.features = read_columns_as_matrix(self.features, batch, problems)
            return x
        values = get_decoded_column(batch, self.features.name)
        x, self.features, payloads, self._image_sizes, hashes = read_images(
            self.features, values, problems, finds_unscaled=self.spec.reading.preserves_images
        )
        form = self.features.payloads
        if form == "originals" or (form == "files" and x.shape[1] > SMALL_VALUES):
            digests = b"".join(blake2b(payload, digest_size=DIGEST.row_bytes).digest() for payload in payloads)
            self._stored = {"x": np.frombuffer(digests, np.uint8).reshape(len(x), -1), "v": payloads}
        if form == "originals" or self.spec.reading.hashes_sources:
            self._stored["x_hash"] = hashes
        return x

    def _read_table(self, table: pa.RecordBatch, labels: pa.RecordBatch, problems: InvalidRowCollector) -> Array:
        columns = self.features.table
        records, self._categories = columns_to_structured_array(
            columns, table, self.spec.missing, problems, spellings=self.features.spellings
        )
        raw = f"V{records.itemsize}"
        by_column = {}
        for i, values in serialize_columns(columns, table, self.spec.missing, problems, records, labels).items():
            kind = cast(VariableLengthKind, columns[i].kind)
            form = self.features.payloads
            by_column[i] = values.payloads if form == "none" else kind.compress_payloads(values, form == "originals")
        if by_column:
            stored = records.copy()  # a row's hash must not depend on the compressed sizes
            self._stored = {"v": cast(Array, join_payloads(stored, by_column)), "x": stored.view(raw)[:, None]}
        return records.view(raw)[:, None]

    def _read_target_column(self, rows: pa.RecordBatch, problems: InvalidRowCollector) -> pa.Array:
        if (task := self.spec.target_maker) is not None:
            rows = task.make_targets(rows, self.spec)
        is_validation = bool(self._is_validation)
        corrections = self._packing._corrections
        preferred = corrections.get_label_format(is_validation)
        standardize = partial(self.stats._label_stats.formats[is_validation].standardize, preferred=preferred)
        missing = corrections.missing_labels if self.spec.handle_invalid == "skip" else ()
        batch = LabelBatch(rows, self.spec, self.label, problems, self._image_sizes, missing, standardize)
        y = self._label_kind.read(batch)
        self.label = batch.storage
        self._stored |= batch.stored
        return y

    def _compute_labeled_row_mask(self, y: pa.Array, unlabeled_value: int | str) -> Array:
        """Return a mask (N,) of the labeled rows, meaning those whose label is not `unlabeled_value`."""
        value = pa.scalar(str(unlabeled_value) if self.label.kind == "string" else unlabeled_value, y.type)
        return np.asarray(pc.not_equal(y, value).fill_null(True).to_numpy(zero_copy_only=False))

    def _build_output_batch(
        self, keys: Mapping[str, pa.Array], x: Array, y: pa.Array, w: pa.Array | None, is_later: Array
    ) -> tuple[pa.RecordBatch, Array]:
        spec = self.spec
        # A label that only the metrics read must affect neither the split nor the minibatches.
        is_label_unused = spec.target_maker is not None and spec.target_maker.evaluates_label
        decoder = self._describe_payloads()
        content = x
        if spec.ambiguous:
            records = x[:, 0].view(build_record_dtype(self.features.table))
            content = select_identifying_bytes(self.features.table, records)
        x_hash = self._stored["x_hash"] if "x_hash" in self._stored else hash_rows(content.view(np.uint8))
        label = pa.array(self._stored["y_hash"]) if "y_hash" in self._stored else y
        h = _compute_row_hashes([keys[name] for name in spec.key], x_hash, None if is_label_unused else label, w)
        if ids := self._packing._corrections.row_ids:  # the other columns act as a key
            if table := self.features.table:
                others = select_identifying_bytes(table, x[:, 0].view(build_record_dtype(table)), ids)
            else:
                positions = map(self.features.columns.index if self.features.kind == "scalars" else int, ids)
                others = np.ascontiguousarray(np.delete(to_numeric_array(self.features, x), list(positions), axis=1))
            group = _compute_row_hashes([], hash_rows(others.view(np.uint8)), None if is_label_unused else label, w)
            h = combine_key_and_content_hashes(group, h)
        if self._is_validation is not None:
            valid = np.full(len(x), self._is_validation)
        elif spec.valid_time is not None:
            valid = is_later
        elif spec.valid_column is not None:
            valid = np.asarray(keys[spec.valid_column].to_numpy(zero_copy_only=False))
        elif spec.splits_by_prompt:
            valid = validation_mask(hash_prompts(self._stored["v"]), spec.random_valid_fraction)
        else:
            valid = validation_mask(h, spec.random_valid_fraction, moved=self._packing._corrections.moved)
        self.stats._receipt.checksum += int(h.sum(dtype=np.uint64))
        self.stats.shapes.add((self.features.shape or (), self.label.shape or ()))
        rows = StatisticsInputBatch(x, y, None if w is None else w.to_numpy(), h, self._categories)
        counted = ~valid if rows.w is None else ~valid & (rows.w > 0)
        self._vocabularies.add(self._categories, counted)
        self.stats.update_from_batch(self._packing, rows, ~valid)
        self.stats._add_class_extents(self._packing, rows)
        x = self._stored.get("x", x)
        y = pa.array(self._stored["y"], pa.large_binary()) if "y" in self._stored else y
        features = DIGEST if decoder.image else self.features
        x_column = _attach_dtype_and_shape_metadata("x", to_fixed_binary(x), features, **decoder.to_metadata())
        columns = [x_column, _attach_dtype_and_shape_metadata("y", y, self.label)]
        columns += [] if w is None else [(pa.field("w", pa.float64()), w)]
        payloads = self._stored.get("v")
        if payloads is not None and self.features.table:
            assert self.stats.table is not None
            table = self.features.table
            if self.spec.reading.stratifies_split and self.spec.random_valid_fraction and not self.spec.key:
                # Duplicates change sides later, when these moments can no longer be corrected.
                counted = np.ones(len(valid), bool) if rows.w is None else rows.w > 0
            counted_records = x[counted, 0].view(build_record_dtype(table))
            self.stats.table.update_embedding_moments(table, counted_records, payloads[counted])
        if payloads is not None:
            columns += [(pa.field("v", pa.large_binary()), pa.array(payloads, pa.large_binary()))]
        columns += [(pa.field("h", pa.uint64()), pa.array(h))]
        return pa.RecordBatch.from_arrays([a for _, a in columns], schema=pa.schema([f for f, _ in columns])), valid

    def _describe_payloads(self) -> PayloadDecoder:
        mask = self.label.view if "y" in self._stored else None
        if self.features.kind != "image" or "v" not in self._stored:
            return PayloadDecoder(mask=mask)
        assert self.features.shape is not None
        image = replace(self.features.view, channels=self.features.shape[2])
        return PayloadDecoder(image, mask, self.features.payloads == "originals")


def concat_batches(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    """Concatenate batches that have the same schema."""
    return pa.Table.from_batches(batches).combine_chunks().to_batches()[0]


def _read_sample_weights(name: str, dtype: str, batch: pa.RecordBatch, problems: InvalidRowCollector) -> pa.Array:
    field = StorageField((name,), "float", "float64", largest=float(np.finfo(dtype).max))
    w = read_scalar_column(field, batch, problems)
    negative = np.flatnonzero(w.to_numpy() < 0)
    if len(negative):
        problems.add(name, "negative weight", negative, w[int(negative[0])].as_py())
    return w


def _compute_row_hashes(key: list[pa.Array], x_hash: Array, y: pa.Array | None, w: pa.Array | None) -> Array:
    content = [x_hash, *(hash_column(column) for column in (y, w) if column is not None)]
    if not key:
        return combine_hashes(content)
    return combine_key_and_content_hashes(combine_hashes(list(map(hash_column, key))), combine_hashes(content))


def _attach_dtype_and_shape_metadata(
    name: str, values: pa.Array, field: StorageField, **more: str
) -> tuple[pa.Field, pa.Array]:
    """Pair a column with an Arrow field whose metadata records its dtype and shape."""
    metadata = {"dtype": field.dtype, "shape": json.dumps(field.shape), **more}
    return pa.field(name, values.type, metadata=metadata), values


def _split_by_shard(buffered_batches: list[tuple[pa.RecordBatch, Array]]) -> Iterator[ShardWriterMessage]:
    """Regroup buffered rows by destination shard, yielding separate batches for training and validation rows.

    Each buffered batch comes with one destination per row, encoded as 2 * shard index + (1 if validation else 0).
    """
    rows = concat_batches([r for r, _ in buffered_batches])
    group = np.concatenate([g for _, g in buffered_batches])
    if (group != group[0]).any():
        order = np.argsort(group, kind="stable")
        rows, group = rows.take(pa.array(order)), group[order]
    starts = np.flatnonzero(np.diff(group, prepend=-1))
    for offset, stop in zip(starts, [*starts[1:], len(group)], strict=True):
        yield ShardWriterMessage(int(group[offset]) // 2, bool(group[offset] % 2), rows.slice(offset, stop - offset))
