"""Corrections that only a full pass over the data can reveal, and that require reading the rows again.

The statistics can reveal that a label such as "NA" means a missing value, or that a rare class has only validation
rows.
"""

from __future__ import annotations

from dataclasses import dataclass

from sparkdl.errors import DataError
from sparkdl.read.io.values import DECIMAL_POINT


@dataclass(frozen=True)
class Corrections:
    """Adjustments to label parsing and to the validation split, derived from the data and from any stored model.

    Attributes:
        missing_labels: Labels whose rows are skipped.
        moved: Values of `hash_for_validation_split` whose row, or group of rows, goes to the other side of the split.
        known_label_format: Number format of the label in the training file or the stored model, or "".
        label_formats: Formats in which ambiguous text labels are read, in the data and in separate validation data.
        has_varied_rows: Whether the features vary so much that identical rows must be true duplicates, not chance
            matches.
        row_ids: Features, or positions in an array, that only identify rows. The search for duplicates ignores them.
    """

    missing_labels: tuple[str, ...] = ()
    moved: tuple[int, ...] = ()
    known_label_format: str = ""
    label_formats: tuple[str, ...] = ("", "")
    has_varied_rows: bool = False
    row_ids: tuple[str, ...] = ()

    def get_label_format(self, is_validation: bool) -> str:
        """Return the format in which to read ambiguous text labels."""
        return self.label_formats[is_validation] or self.known_label_format or DECIMAL_POINT


class RereadError(DataError):
    """The rows must be read again with `corrections`."""

    corrections: Corrections
