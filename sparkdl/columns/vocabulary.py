"""Vocabularies that map category values to embedding indices, and the value counts from which they are built.

Training data stores a 64-bit hash of each category, so it can be written before the vocabulary is known. Saved models
depend on the hash function and on the assigned indices, so neither may change.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns._decimals import find_scale
from sparkdl.compiled.dispatch import abandon_kernels, are_kernels_enabled, import_kernels
from sparkdl.compiled.jit import KernelError
from sparkdl.data.shards.hashing import GOLDEN, hash_rows, mix64
from sparkdl.errors import InvalidTypeError
from sparkdl.read.io.normalize import NUMBER, normalize_string_array
from sparkdl.read.io.quantities import fold_case

MISSING, UNSEEN, FIRST = 0, 1, 2  # indices of a missing value, an unseen value and the first known value
MAX_VALUES = 1 << 20  # distinct values that are counted exactly
MAX_CASELESS = 100_000  # a larger vocabulary holds ids, which must match exactly
LONG_BYTES = 256  # mean size of the values of a batch from which they count as long
WORD = 8  # bytes hashed per step; fixed, so that a hash does not depend on the rest of the batch
FEW_TEXTS = 64  # below this many, Python integers hash long texts faster than NumPy calls
COMPILED_BYTES = 1 << 20  # long texts of this total size are worth loading a compiled kernel
CACHED_BUCKET_BITS = 15  # a lookup table of this many bits stays in the CPU cache
SCHEMA = ["value", "count"]


def hash_categories(values: pa.Array) -> Array:
    """Hash non-null int64 or string values to nonzero uint64 codes (N,)."""
    text = pa.types.is_string(values.type)  # for numbers, avoid to_numpy(): it imports pandas, which is slow
    codes = _hash_strings(values) if text else mix64(np.from_dlpack(values).astype(np.int64).view(np.uint64) ^ GOLDEN)
    codes[codes == 0] = 1
    return codes


def _hash_strings(texts: pa.Array) -> Array:
    """Compute a uint64 hash of each string in an Arrow array, vectorized over the strings."""
    texts = texts.cast(pa.large_string())
    _, offsets, data = texts.buffers()
    ends = np.frombuffer(offsets, np.int64)[texts.offset : texts.offset + len(texts) + 1]
    raw = np.frombuffer(data, np.uint8) if data is not None else np.empty(0, np.uint8)
    lengths = np.diff(ends)
    if ends[-1] - ends[0] >= max(COMPILED_BYTES, LONG_BYTES * len(texts)) and are_kernels_enabled():
        hashes = np.empty(len(texts), np.int64)
        try:
            import_kernels("sparkdl.columns._hash_kernel").hash_strings_into(raw[None], ends, hashes)
            return hashes.view(np.uint64)
        except KernelError as error:
            abandon_kernels(error)
    codes = mix64(lengths.astype(np.uint64) * GOLDEN)
    starts, active = ends[:-1].copy(), np.arange(len(texts))
    while len(active := active[lengths[active] > 0]):
        if len(active) < FEW_TEXTS and lengths[active].max() > len(active) * WORD:
            for i in active:
                codes[i] = _finish_string_hash(int(codes[i]), raw[starts[i] : starts[i] + lengths[i]])
            break
        take = np.minimum(lengths[active], WORD)
        width = int(take.max())
        position = starts[active, None] + np.arange(width)
        inside = np.arange(width) < take[:, None]
        piece = np.where(inside, raw[np.minimum(position, len(raw) - 1)], np.uint8(0))
        codes[active] = mix64(codes[active] * GOLDEN + hash_rows(piece))
        starts[active] += take
        lengths[active] -= take
    return codes


def _finish_string_hash(partial_hash: int, data: Array) -> int:
    """Mix the remaining bytes of one long string into its partial hash, and return the final hash."""
    words = np.append(data, np.zeros(-len(data) % WORD, np.uint8)).reshape(-1, WORD)
    golden, mask = int(GOLDEN), 2**64 - 1
    for word in hash_rows(words).tolist():
        partial_hash = (partial_hash * golden + word) & mask
        partial_hash = (partial_hash ^ partial_hash >> 30) * 0xBF58476D1CE4E5B9 & mask
        partial_hash = (partial_hash ^ partial_hash >> 27) * 0x94D049BB133111EB & mask
        partial_hash ^= partial_hash >> 31
    return partial_hash


class ValueCounts:
    """Counts how often each value of a categorical column occurs, in bounded memory.

    Beyond MAX_VALUES distinct values, only the MAX_VALUES / 2 most frequent are kept. The attribute `forgotten` is the
    total count of the dropped values.
    """

    def __init__(self) -> None:
        self._tables: list[pa.Table] = []
        self._pending_rows = 0
        self.forgotten = 0

    def add(self, values: pa.Array, occurrences: Array) -> None:
        """Add `occurrences[i]` occurrences of each `values[i]`. Negative counts subtract."""
        if len(values):
            self._append_counts(pa.table({"value": values, "count": occurrences}))

    def merge(self, other: ValueCounts) -> None:
        """Add the counts of `other`, in place."""
        for table in other._tables:
            self._append_counts(table)
        self.forgotten += other.forgotten

    def to_sorted_table(self, by_code: ValueCounts | None = None) -> pa.Table:
        """Return an Arrow table of category values and their counts, sorted by descending count and then by value.

        `by_code` holds optional corrections to add to the counts, keyed by each value's hash instead of the value.
        """
        self._aggregate_and_prune_counts()
        if not self._tables:
            return pa.table({"value": pa.array([], pa.string()), "count": [0][:0]})
        (totals,) = self._tables
        if by_code is not None and by_code._tables:  # rows with a missing value leave no corrections
            by_code._aggregate_and_prune_counts()
            (more,) = by_code._tables
            codes = pa.array(hash_categories(totals["value"].combine_chunks()).view(np.int64))
            rows = more["count"].take(pc.index_in(codes, more["value"])).fill_null(0)
            totals = totals.set_column(1, "count", pc.add(totals["count"], rows))
        return _sort_by_count(totals.filter(pc.greater(totals["count"], 0)))

    def to_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, with the counts as a compressed Arrow stream in Base64."""
        self._aggregate_and_prune_counts()
        sink = pa.BufferOutputStream()
        for table in self._tables:
            with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as out:
                out.write_table(table)
        return {"counts": base64.b64encode(sink.getvalue()).decode(), "forgotten": self.forgotten}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> ValueCounts:
        """Rebuild the counts from the output of `to_json`."""
        new = cls()
        if data["counts"]:
            new._append_counts(pa.ipc.open_stream(base64.b64decode(data["counts"])).read_all())
        new.forgotten = data["forgotten"]
        return new

    def _append_counts(self, table: pa.Table) -> None:
        self._tables.append(table)
        self._pending_rows += table.num_rows
        if self._pending_rows > 2 * MAX_VALUES:
            self._aggregate_and_prune_counts()

    def _aggregate_and_prune_counts(self) -> None:
        if not self._tables:
            return
        summed = pa.concat_tables(self._tables).group_by("value").aggregate([("count", "sum")])
        summed = summed.select(["value", "count_sum"]).rename_columns(SCHEMA)
        if summed.num_rows > MAX_VALUES:
            kept = _sort_by_count(summed).slice(0, MAX_VALUES // 2)
            self.forgotten += pc.sum(summed["count"]).as_py() - pc.sum(kept["count"]).as_py()
            summed = kept
        self._tables, self._pending_rows = [summed], summed.num_rows


def _sort_by_count(totals: pa.Table) -> pa.Table:
    return totals.sort_by([("count", "descending"), ("value", "ascending")]).combine_chunks()


@dataclass(frozen=True, eq=False)
class Vocabulary:
    """Maps a categorical column's values to embedding indices: 0 is missing, 1 unseen, and i + 2 is `values[i]`."""

    values: pa.Array  # int64 or string

    @classmethod
    def fit(
        cls, counts: pa.Table, min_count: int = 1, max_size: int = 0, initial_vocabulary: Vocabulary | None = None
    ) -> Vocabulary:
        """Build a vocabulary from a (value, count) table that is sorted by descending count.

        Keep at most `max_size` values (0 means no limit), each occurring at least `min_count` times. If
        `initial_vocabulary` is given, its values keep their indices and new values are appended. Raise TypeError if the
        new and existing values differ in type.
        """
        counts = counts.filter(pc.greater_equal(counts["count"], min_count))
        values = pa.concat_arrays(counts["value"].chunks) if counts["value"].num_chunks else pa.array([], pa.string())
        if initial_vocabulary is not None and len(initial_vocabulary.values):
            if len(values) and values.type != initial_vocabulary.values.type:
                raise InvalidTypeError(
                    f"New categories must have the type {initial_vocabulary.values.type} of the model's existing "
                    f"vocabulary; got {values.type}. Cast the column to that type."
                )
            fresh = values.filter(pc.invert(pc.is_in(values, initial_vocabulary.values))) if len(values) else values
            values = pa.concat_arrays([initial_vocabulary.values, fresh]) if len(fresh) else initial_vocabulary.values
        known = 0 if initial_vocabulary is None else len(initial_vocabulary.values)
        return cls(values[: max(max_size, known)] if max_size else values)

    @property
    def size(self) -> int:
        """Number of indices, including those for missing and unseen values."""
        return FIRST + len(self.values)

    def encode(self, codes: Array) -> Array:
        """Map hashed category values (0 if missing) to int64 embedding indices of the same shape."""
        if codes.size == 1 and not codes.item():  # the empty row that checks a loaded model needs no hashes
            return np.full(codes.shape, MISSING, np.int64)
        known, indices = self._sorted_hashes_and_indices
        shift, bucket_starts = self._hash_buckets
        flat = np.ravel(codes)  # a field of stored rows is strided
        position = bucket_starts.take((flat >> shift).view(np.int64))
        index: Array = indices.take(position)
        if len(missed := np.flatnonzero(known.take(position) != flat)):  # unseen, or not the first of its bucket
            others = flat.take(missed)
            position = np.searchsorted(known[:-1], others)
            index[missed] = np.where(known.take(position) == others, indices.take(position), UNSEEN)
        return index.reshape(codes.shape)

    def hash_known_spellings(self, values: pa.Array) -> Array:
        """Hash strings. An unseen one gets the hash of the only known value that differs from it in letter case."""
        codes = hash_categories(values)
        if len(unseen := np.flatnonzero(self.encode(codes) == UNSEEN)):
            keys, known_codes = self._caseless
            index = keys.encode(hash_categories(fold_case(values.take(unseen))))
            codes[unseen[index >= FIRST]] = known_codes[index[index >= FIRST] - FIRST]
        return codes

    @cached_property
    def _caseless(self) -> tuple[Vocabulary, Array]:
        """The case-folded values that no other value shares, and the hashes of their known spellings."""
        values = normalize_string_array(self.values)
        keys = fold_case(values)
        which = keys.dictionary_encode().indices.to_numpy()
        is_alone = pa.array(np.bincount(which)[which] == 1)
        return Vocabulary(keys.filter(is_alone)), hash_categories(values.filter(is_alone))

    def to_json(self) -> dict[str, Any]:
        """Return the category values and their type as a JSON-serializable dict."""
        return {"type": str(self.values.type), "values": self.values.to_pylist()}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Vocabulary:
        """Rebuild a vocabulary from the output of `to_json`."""
        return cls(pa.array(data["values"], pa.string() if data["type"] == "string" else pa.int64()))

    @cached_property
    def accepts_integers(self) -> bool:
        """Whether integer input can be matched to this string vocabulary.

        The vocabulary must contain numeric strings, all in canonical form, such as "7" but not "07", or be empty.
        """
        numbers = self.values.filter(pc.match_substring_regex(self.values, NUMBER))
        return not len(self.values) or bool(pc.all(pc.match_substring_regex(numbers, r"^(0|-?[1-9]\d*)$")).as_py())

    @cached_property
    def _scale(self) -> int | None:
        """The decimal places of the numbers in a string vocabulary, or None if they are spelled irregularly."""
        return find_scale(self.values)

    @cached_property
    def _sorted_hashes_and_indices(self) -> tuple[Array, Array]:
        """The hashes in ascending order, starting with the 0 of a missing value, and the embedding index of each."""
        # Older models stored their categories without Unicode normalization.
        values = normalize_string_array(self.values) if pa.types.is_string(self.values.type) else self.values
        codes = hash_categories(values)
        order = np.argsort(codes, kind="stable")
        return np.append(np.uint64(0), codes[order]), np.append(MISSING, order + FIRST)

    @cached_property
    def _hash_buckets(self) -> tuple[np.uint64, Array]:
        """The right shift that maps a hash to its bucket, and each bucket's first position in the sorted hashes.

        There are at least two buckets per value, and more in a small vocabulary, so few lookups need a binary search.
        """
        known, _ = self._sorted_hashes_and_indices
        value_bits = len(known).bit_length()
        bits = max(value_bits + 1, min(value_bits + 4, CACHED_BUCKET_BITS))
        shift = np.uint64(64 - bits)
        return shift, np.searchsorted(known[:-1], np.arange(1 << bits, dtype=np.uint64) << shift).astype(np.int32)
