"""The guesses that a fit may make. A recipe allows those whose result its network can read.

| Guess | Finds |
|---|---|
| "kinds" | Identifiers, and numbers and times that are written as strings |
| "units" | Quantities, durations, times of day and periods |
| "amounts" | Dates and quantities in mixed formats |
| "ambiguous" | Columns to encode in two ways, such as a category and a number |
| "integer codes" | That any integer column may hold codes, as in click-through rate models |
| "text", "titles" | Free text and sparse vectors; short strings whose words repeat |
| "vector numbers" | The entries of a sparse vector that are no counts of words |
| "event fields" | The kinds of the fields of events |
| "late values" | The kind of a column that the first rows lack |
| "statistics" | The columns that get target statistics |
| "holdout" | A size of the validation split that suits the columns and the number of rows |
"""

from __future__ import annotations

from typing import Literal

type Guess = Literal[
    "kinds", "units", "amounts", "ambiguous", "integer codes", "text", "titles", "vector numbers", "event fields",
    "late values", "statistics", "holdout",
]  # fmt: skip
type Guesses = frozenset[Guess]

ANY_NETWORK: Guesses = frozenset(
    {"units", "amounts", "ambiguous", "titles", "vector numbers", "event fields", "late values", "holdout"}
)
DEFAULT_NETWORK: Guesses = ANY_NETWORK | {"kinds", "text", "statistics"}
NEED_DROPOUT: Guesses = frozenset({"text", "statistics"})
