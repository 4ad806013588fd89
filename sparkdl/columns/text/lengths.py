"""The token counts of the rows that fine-tuned transformers read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.text.values import SIZE


class RowLengths(NamedTuple):
    """The token counts and the stored size of the training rows.

    Attributes:
        rows_by_tokens: Number of rows with each token count, which is the sum over a row's columns.
        row_bytes: Mean stored size of a row's features.
    """

    rows_by_tokens: Mapping[int, int]
    row_bytes: float

    @property
    def mean_tokens(self) -> float:
        """The mean token count of a row."""
        return sum(tokens * rows for tokens, rows in self.rows_by_tokens.items()) / sum(self.rows_by_tokens.values())

    def estimate_longest_row(self, batch_size: int) -> float:
        """Return the expected token count of a minibatch's longest row, as a multiple of the mean."""
        tokens, rows = np.array(sorted(self.rows_by_tokens.items())).T
        probabilities = np.diff((np.cumsum(rows) / rows.sum()) ** batch_size, prepend=0)
        return float(probabilities @ tokens / self.mean_tokens)

    def to_json(self) -> dict[str, Any]:
        """Return the token counts and the row size as JSON data."""
        rows = {str(tokens): rows for tokens, rows in sorted(self.rows_by_tokens.items())}
        return {"rows_by_tokens": rows, "row_bytes": self.row_bytes}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> RowLengths:
        """Rebuild a `RowLengths` from the output of `to_json`."""
        rows_by_tokens = {int(tokens): int(rows) for tokens, rows in data["rows_by_tokens"].items()}
        return cls(rows_by_tokens, float(data["row_bytes"]))


def count_tokens(columns: Sequence[TableColumn], records: Array) -> Array:
    """Count the tokens (N,) of stored rows (N,), from the sizes in their headers."""
    tokens = np.zeros(len(records), np.int64)
    for i, column in enumerate(columns):
        if column.kind.token_bytes:
            tokens += records[f"f{i}"][:, SIZE].astype(np.int64) // column.kind.token_bytes
    return tokens
