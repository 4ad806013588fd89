"""The number format of regression labels that are stored as text.

Most strings are a number in only one format, or the same number in both. The others, such as "1.500", are read in the
format that the rest of their column shows, or else in that of the training data. Tasks count the evidence while they
read, and the driver decides.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl.errors import DataError
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT, normalize_number_or_date_strings

log = logging.getLogger(__name__)

FORMATS = (DECIMAL_POINT, DECIMAL_COMMA)
MAX_ODD_SHARE = 0.1  # of the labels that show a format


@dataclass
class FormatEvidence:
    """Evidence for the number format of a data set's text labels, such as a decimal comma.

    Attributes:
        rows: For each format, the number of labels that fit only that one.
        ambiguous: The smallest label that the formats read differently, or "".
        has_hundreds: Whether a label is a plain number of three digits, beside which "1.000" may be a thousand.
    """

    rows: Counter[str] = field(default_factory=Counter)
    ambiguous: str = ""
    has_hundreds: bool = False

    def standardize(self, texts: pa.Array, preferred: str) -> pa.Array:
        """Rewrite the numbers among trimmed strings as plain numbers, and add their evidence in place."""
        point, comma = (normalize_number_or_date_strings(texts, each) for each in FORMATS)
        either = pc.coalesce(comma, point) if preferred == DECIMAL_COMMA else pc.coalesce(point, comma)
        rows = {
            DECIMAL_POINT: comma.null_count - either.null_count,
            DECIMAL_COMMA: point.null_count - either.null_count,
        }
        ambiguous = pc.min(texts.filter(pc.not_equal(point, comma))).as_py() or ""
        self.merge(FormatEvidence(Counter(rows), ambiguous, pc.match_substring_regex(texts, r"^\d{3}$").true_count > 0))
        return pc.coalesce(either, texts)

    def merge(self, other: FormatEvidence) -> None:
        """Add the evidence of `other`, in place."""
        self.rows += other.rows
        self.has_hundreds |= other.has_hundreds
        self.ambiguous = min(filter(None, (self.ambiguous, other.ambiguous)), default="")

    def choose_format(self, fallback: str) -> str:
        """Return the format that most labels show, or `fallback` if none shows one."""
        return max(FORMATS, key=self.rows.__getitem__) if self.rows else fallback

    def check(self, name: str, chosen: str, is_stored: bool) -> None:
        """Raise DataError if the number format of labels such as "1.000" is ambiguous.

        `chosen` is the selected format, or "". With `is_stored`, the data is read for an existing model, and the
        message is only logged.
        """
        is_mixed = len(self.rows) > 1 and min(self.rows.values()) > MAX_ODD_SHARE * self.rows.total()
        if self.ambiguous and (is_mixed or (not chosen and self.has_hundreds and "." in self.ambiguous)):
            message = (
                f"column {name!r}: labels such as {self.ambiguous!r} may have a decimal mark or a thousands separator. "
                'Convert the column to numbers, or for a text file set data.options.decimal to "." or ",".'
            )
            if not is_stored:
                raise DataError(message)
            inform(log, "%s", message)


def get_label_format(detected: Mapping[str, Any], label: str) -> str:
    """Return the number format that `DataInfo.detected` records for a label column, or ""."""
    found: str = detected.get("columns", {}).get(label, "")
    return found if found in FORMATS else ""
