"""Counts of invalid rows by column and reason, each with its first example."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.columns.vision.masks import Swatch
from sparkdl.errors import DataError

# An optional input column of ascending values partition * PARTITION_ROWS + row, like monotonically_increasing_id.
POSITION = "_sparkdl_position"
PARTITION_ROWS = 1 << 33
NOT_AN_IMAGE = "not an image"
NOT_AUDIO = "not a recording"
NOT_A_MASK = "not a mask of its image"
NOT_A_CHAT = "not a usable chat"
NOT_TAGS = "neither tags nor entities"
OUTSIDE_DOMAIN = "out of range"  # followed by the rule of a loss
# What happens to rows that stay usable. It is logged as a warning, whatever `handle_invalid` says.
UNSCALED = "have more than 8 bits and no common range, which can erase their contrast. Train with data.pixel_range"
CLIPPED = "have pixels outside data.pixel_range, which are clipped. To keep them, train with a wider range"
ROUNDED = "have lossy or antialiased masks, which are rounded to the classes 0 and 255"
NOTICES = (UNSCALED, CLIPPED, ROUNDED)
EXCERPT = 80  # characters of a value that a message shows


class InvalidRowsError(DataError):
    """An error about invalid rows. Retraining uses its attributes to find their partition and file.

    Attributes:
        spec: The `DataSpec` under which the rows are invalid.
        shape: If the rows differ in the shape of their feature, the most frequent shape.
    """

    def __init__(self, message: str, *, spec: Any = None, shape: Shape | None = None) -> None:
        super().__init__(message)
        self.spec = spec
        self.shape = shape


class InvalidRowSummary(NamedTuple):
    """The number of rows with one kind of invalid value, and the first example.

    Attributes:
        rows: Number of affected rows.
        place: Partition that contains the example.
        row: Index of the example within that partition.
        text: The example, formatted for a message.
    """

    rows: int
    place: int
    row: int
    text: str


Found = dict[tuple[str, str], InvalidRowSummary]  # (column, reason) -> row count and first example
Sizes = dict[tuple[str, tuple[int, ...]], InvalidRowSummary]  # (column, shape) -> rows of that shape


class InvalidRowCollector:
    """Collects the invalid rows of one batch.

    `place` is the batch's partition, and `start` is the index of its first row within that partition. If the rows
    were moved between partitions, `positions` (N,) instead gives each row's origin, as in the POSITION column.

    Attributes:
        bad: Mask (N,) of the unusable rows.
        found: Problems by column and reason.
        sizes: Row counts by sample shape. If no shape was declared, only the whole dataset shows which is right.
        truncated: Number of rows whose list was cut, by the message that describes the cut.
        swatches: The (class, color) pairs of the masks, for detecting conflicting palettes across the dataset.
    """

    def __init__(self, rows: int, place: int = 0, start: int = 0, *, positions: Array | None = None) -> None:
        self.bad = np.zeros(rows, bool)
        self.found: Found = {}
        self.sizes: Sizes = {}
        self.truncated = Counter[str]()
        self.swatches: set[Swatch] = set()
        self._partition, self._start = place, start
        self._positions = positions

    def add(self, column: str, reason: str, rows: Array, example_value: object, keep: bool = False) -> None:
        """Record that some rows have an invalid value in a column.

        Args:
            column: Name of the column.
            reason: Why the values are invalid.
            rows: Sorted, distinct row indices.
            example_value: An example value for the error message.
            keep: Whether the rows remain usable.
        """
        if len(rows) == 0:
            return
        if not keep:
            self.bad[rows] = True
        example_value = example_value.item() if isinstance(example_value, np.generic) else example_value
        excerpt = example_value if isinstance(example_value, str) else repr(example_value)
        has_cause = reason in (NOT_AN_IMAGE, NOT_AUDIO, NOT_A_MASK, NOT_A_CHAT, NOT_TAGS)
        limit = 2 * EXCERPT if has_cause else EXCERPT
        excerpt = excerpt if len(excerpt) <= limit else excerpt[: limit - 3] + "..."
        finding = InvalidRowSummary(len(rows), *self._locate(int(rows[0])), excerpt)
        merge_invalid_row_counts(self.found, {(column, reason): finding})

    def count_truncated(self, column: str, lengths: Array, limit: int, kept_end: str, setting: str) -> None:
        """Count the lists whose `lengths` exceed `limit`. Their rows stay valid; `kept_end` is "first" or "last"."""
        if rows := int(np.count_nonzero(lengths > limit)):
            cut = f"column {column!r} is truncated to its {kept_end} {limit:,} items"
            self.truncated[f"{cut}. To read more, raise {setting} and train a new model."] += rows

    def count_sample_lengths(self, column: str, lengths: Array, rows: Array) -> None:
        """Count how many rows have each array length, to report inconsistent shapes. `rows` must be sorted."""
        for length, first, count in zip(*np.unique(lengths, return_index=True, return_counts=True), strict=True):
            self.record_sample_shape(column, (int(length),), int(rows[first]), int(count))

    def record_sample_shape(self, column: str, shape: tuple[int, ...], row: int, count: int = 1) -> None:
        """Record how many samples of a column have the given shape. `row` is the index of the first such sample."""
        merge_invalid_row_counts(self.sizes, {(column, shape): InvalidRowSummary(count, *self._locate(row), "")})

    def _locate(self, row: int) -> tuple[int, int]:
        """Return the input partition of a row of the batch, and its index there."""
        if self._positions is None:
            return self._partition, self._start + row
        return divmod(int(self._positions[row]), PARTITION_ROWS)


def merge_invalid_row_counts[Key](into: dict[Key, InvalidRowSummary], other: Mapping[Key, InvalidRowSummary]) -> None:
    """Add the invalid-row counts of `other` to `into`, in place, keeping the earliest example row for each key."""
    for key, new in other.items():
        old = into.get(key)
        if old is not None:
            first = min(old, new, key=lambda f: (f.place, f.row))
            new = first._replace(rows=old.rows + new.rows)
        into[key] = new
