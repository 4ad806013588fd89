"""What one pass over the data can find out too late, so that the rows must be read again."""

from __future__ import annotations

from dataclasses import dataclass

from sparkdl.errors import DataError


@dataclass(frozen=True)
class Corrections:
    """Exceptions to the rules by which rows are read. They follow from the data alone, so models need not store them.

    Attributes:
        missing_labels: Labels that make a row invalid.
        moved: Values of `hash_for_validation_split` whose row, or group of rows, goes to the other side of the split.
    """

    missing_labels: tuple[str, ...] = ()
    moved: tuple[int, ...] = ()


class RereadError(DataError):
    """The rows must be read again with `corrections`."""

    corrections: Corrections
