"""Values of a category: counted over the training rows, then numbered. An index once given stays.

Rows carry a 64-bit code in place of a value: whole numbers by a bijection, text by a hash, so that neither a task nor a
worker needs the vocabulary to pack rows.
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

from sparkdl._typing import Array
from sparkdl.data.io.normalize import NUMBER, normalize_text
from sparkdl.data.shards.hashing import GOLDEN, hash_rows, mix64
from sparkdl.errors import InvalidTypeError

__all__ = ["FIRST", "MAX_VALUES", "MISSING", "UNSEEN", "Counts", "Vocabulary", "codes_of"]

MISSING, UNSEEN, FIRST = 0, 1, 2  # indices: of no value, of one that is not in the vocabulary, of the first that is
MAX_VALUES = 1 << 20  # distinct values that are counted exactly
WORD = 8  # bytes of text that are hashed in one go: as many for all, whatever texts stand beside them
FEW_TEXTS = 64  # below this many, Python integers hash long texts faster than NumPy calls
SCHEMA = ["value", "count"]


def codes_of(values: pa.Array) -> Array:
    """int64 or string values without nulls -> codes (N,) uint64, never 0."""
    text = pa.types.is_string(values.type)  # numbers not by to_numpy(), which imports pandas, a second of a worker
    codes = _text_codes(values) if text else mix64(np.from_dlpack(values).astype(np.int64).view(np.uint64) ^ GOLDEN)
    codes[codes == 0] = 1
    return codes


def _text_codes(texts: pa.Array) -> Array:
    """Hashes of strings, `WORD` bytes at a time."""
    texts = texts.cast(pa.large_string())
    _, offsets, data = texts.buffers()
    ends = np.frombuffer(offsets, np.int64)[texts.offset : texts.offset + len(texts) + 1]
    raw = np.frombuffer(data, np.uint8) if data is not None else np.empty(0, np.uint8)
    lengths = np.diff(ends)
    codes = mix64(lengths.astype(np.uint64) * GOLDEN)
    at, rest = ends[:-1].copy(), np.arange(len(texts))
    while len(rest := rest[lengths[rest] > 0]):
        if len(rest) < FEW_TEXTS and lengths[rest].max() > len(rest) * WORD:
            for i in rest:
                codes[i] = _continue_hash(int(codes[i]), raw[at[i] : at[i] + lengths[i]])
            break
        take = np.minimum(lengths[rest], WORD)
        width = int(take.max())
        place = at[rest, None] + np.arange(width)
        inside = np.arange(width) < take[:, None]
        piece = np.where(inside, raw[np.minimum(place, len(raw) - 1)], np.uint8(0))
        codes[rest] = mix64(codes[rest] * GOLDEN + hash_rows(piece))
        at[rest] += take
        lengths[rest] -= take
    return codes


def _continue_hash(code: int, data: Array) -> int:
    """Mix the remaining bytes of one string into its hash, with `mix64` written out for Python integers."""
    words = np.append(data, np.zeros(-len(data) % WORD, np.uint8)).reshape(-1, WORD)
    golden, mask = int(GOLDEN), 2**64 - 1
    for word in hash_rows(words).tolist():
        code = (code * golden + word) & mask
        code = (code ^ code >> 30) * 0xBF58476D1CE4E5B9 & mask
        code = (code ^ code >> 27) * 0x94D049BB133111EB & mask
        code ^= code >> 31
    return code


class Counts:
    """How often each value occurs. Of more than MAX_VALUES the rarer half is forgotten each time: `forgotten` rows."""

    def __init__(self) -> None:
        self._tables: list[pa.Table] = []
        self._held = 0
        self.forgotten = 0

    def add(self, values: pa.Array, rows: Array) -> None:
        """Add so many rows (N,) of each of the values (N,), int64 or string; fewer than 0 take some away."""
        if len(values):
            self._take(pa.table({"value": values, "count": rows}))

    def merge(self, other: Counts) -> None:
        """Add the other's counts, in place."""
        for table in other._tables:
            self._take(table)
        self.forgotten += other.forgotten

    def table(self, by_code: Counts | None = None) -> pa.Table:
        """(value, count) of values that occur, the most frequent first, equals in the order of their values.

        by_code: further rows of the same values, counted by their codes as int64.
        """
        self._compact()
        if not self._tables:
            return pa.table({"value": pa.array([], pa.string()), "count": [0][:0]})
        (found,) = self._tables
        if by_code is not None:
            by_code._compact()
            (more,) = by_code._tables
            codes = pa.array(codes_of(found["value"].combine_chunks()).view(np.int64))
            rows = more["count"].take(pc.index_in(codes, more["value"])).fill_null(0)
            found = found.set_column(1, "count", pc.add(found["count"], rows))
        return _ordered(found.filter(pc.greater(found["count"], 0)))

    def to_json(self) -> dict[str, Any]:
        """Plain values; the counts as a compressed Arrow stream in base 64."""
        self._compact()
        sink = pa.BufferOutputStream()
        for table in self._tables:
            with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as out:
                out.write_table(table)
        return {"counts": base64.b64encode(sink.getvalue()).decode(), "forgotten": self.forgotten}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Counts:
        """What `to_json` gave."""
        new = cls()
        if data["counts"]:
            new._take(pa.ipc.open_stream(base64.b64decode(data["counts"])).read_all())
        new.forgotten = data["forgotten"]
        return new

    def _take(self, table: pa.Table) -> None:
        self._tables.append(table)
        self._held += table.num_rows
        if self._held > 2 * MAX_VALUES:
            self._compact()

    def _compact(self) -> None:
        if not self._tables:
            return
        summed = pa.concat_tables(self._tables).group_by("value").aggregate([("count", "sum")])
        summed = summed.select(["value", "count_sum"]).rename_columns(SCHEMA)
        if summed.num_rows > MAX_VALUES:
            kept = _ordered(summed).slice(0, MAX_VALUES // 2)
            self.forgotten += pc.sum(summed["count"]).as_py() - pc.sum(kept["count"]).as_py()
            summed = kept
        self._tables, self._held = [summed], summed.num_rows


def _ordered(found: pa.Table) -> pa.Table:
    return found.sort_by([("count", "descending"), ("value", "ascending")]).combine_chunks()


@dataclass(frozen=True, eq=False)
class Vocabulary:
    """The values that have an index of their own: `values[i]` has FIRST + i."""

    values: pa.Array  # int64 or string

    @classmethod
    def fit(cls, counts: pa.Table, min_count: int = 1, size: int = 0, known: Vocabulary | None = None) -> Vocabulary:
        """The values that occur min_count times, at most `size` (0: all), by frequency.

        Those of `known` keep their indices, whatever they count now; new ones follow. Errors: TypeError where they are
        of another type.
        """
        counts = counts.filter(pc.greater_equal(counts["count"], min_count))
        values = pa.concat_arrays(counts["value"].chunks) if counts["value"].num_chunks else pa.array([], pa.string())
        if known is not None and len(known.values):
            if len(values) and values.type != known.values.type:
                raise InvalidTypeError(f"{known.values.type} then, {values.type} now")
            fresh = values.filter(pc.invert(pc.is_in(values, known.values))) if len(values) else values
            values = pa.concat_arrays([known.values, fresh]) if len(fresh) else known.values
        return cls(values[: max(size, 0 if known is None else len(known.values))] if size else values)

    @property
    def size(self) -> int:
        """Indices in all, those of missing and unseen values included."""
        return FIRST + len(self.values)

    def encode(self, codes: Array) -> Array:
        """Codes (...) of `codes_of`, 0 for a missing value -> indices (...) int64."""
        order, known = self._sorted
        if not len(known):
            return np.where(codes == 0, MISSING, UNSEEN)
        place = np.searchsorted(known, codes).clip(max=len(known) - 1)
        index = np.where(known[place] == codes, order[place] + FIRST, UNSEEN)
        return np.where(codes == 0, MISSING, index)

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return {"type": str(self.values.type), "values": self.values.to_pylist()}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Vocabulary:
        """What `to_json` gave."""
        return cls(pa.array(data["values"], pa.string() if data["type"] == "string" else pa.int64()))

    @cached_property
    def accepts_integers(self) -> bool:
        """Whether the string values include numbers, all spelled as integers print, such as "7" but not "07"."""
        numbers = self.values.filter(pc.match_substring_regex(self.values, NUMBER))
        return bool(pc.all(pc.match_substring_regex(numbers, r"^(0|-?[1-9]\d*)$")).as_py())

    @cached_property
    def _sorted(self) -> tuple[Array, Array]:
        # Older models stored their categories without Unicode normalization.
        codes = codes_of(normalize_text(self.values) if pa.types.is_string(self.values.type) else self.values)
        order = np.argsort(codes, kind="stable")
        return order, codes[order]
