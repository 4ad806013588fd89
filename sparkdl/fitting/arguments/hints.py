"""What a caller within the package knows about the columns of a fit, beyond the rows that it passes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import pyarrow as pa

from sparkdl.data.tabular.target_statistics import TargetStatistics
from sparkdl.fitting.guesses.profile import ColumnProfile


class ColumnHints(NamedTuple):
    """Hints for choosing the column encodings. A saved model stores the chosen encodings, but not the hints.

    Attributes:
        possible_codes: Numeric columns that look like codes. They are added to `DataSpec.ambiguous` if the fit may
            guess.
        value_counts: Tables of (value, count) by column. Vocabularies are built from these instead of from the rows.
        statistics: Target statistics whose column groups a new model reuses instead of choosing its own.
        profiles: The profiles of the columns that have been sampled already.
        is_scaled: Whether the scaling has been chosen from a sample, so that the inputs need not be measured.
    """

    possible_codes: tuple[str, ...] = ()
    value_counts: Mapping[str, pa.Table] | None = None
    statistics: TargetStatistics | None = None
    profiles: Mapping[str, ColumnProfile] = {}
    is_scaled: bool = False


NO_HINTS = ColumnHints()
