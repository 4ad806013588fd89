"""`ColumnProfile`, the evidence from which every guess about a column is made."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import pyarrow as pa

from sparkdl._base.typing import Shape
from sparkdl.columns.string_columns import Findings
from sparkdl.guesses.files import FileContent
from sparkdl.guesses.lists import ListProfile

Content = FileContent | Literal["values", "file metadata", "vector", "array", "recording", "tokens", "other"]

KEY_NAME = re.compile(r"(?i:(.*[_ .])?(id|uuid|key|index)|_c0|Unnamed: 0|__index_level_0__)|.*[a-z]I[dD]")


@dataclass(frozen=True)
class ColumnProfile:
    """The type, the content and the statistics of one column, measured on a sample.

    Attributes:
        name: The column's name.
        type: The logical Arrow type.
        holds: The content. "values" are numbers, categories, times or text. "image ids" are image file names without
            the extension, and "file names" are names for which no image was found.
        kind: The tabular column kind of scalars or sparse vectors, such as "number", or None if there is none.
        shape: The shape of the first array or vector.
        lists: The profile of a list column.
        longest_text: The maximum number of words in a string.
        words: The `SparseVector` arguments, if the column holds long vectors as sparse as hashed word counts.
        pixel_scale: The median and the standard deviation over all entries, if the column holds flattened images in
            which some pixels nearly always show the background.
        is_distinct: Whether the column holds integers, strings or times without duplicates.
        is_key: Whether the column identifies rows or groups, alone or with other columns.
        counts_rows: Whether unique integers are ascending or as dense as row numbers. As strings, they have no gaps.
        is_saved_index: Whether the column has the name and the values of a row index that pandas or R has saved.
        may_hold_codes: Whether numbers look like postal codes or customer numbers.
        spells_chats: Whether the first string is a list of chat messages, written as JSON or a Python literal.
        distinct_values: The number of distinct integers, strings or times in the sample.
        is_audio: Whether the files that `holds` calls images are recordings.
        filled_rows: The number of sampled rows with a value other than an empty list.
        field: The Arrow field. This and the following evidence decide the column's kind, and come from `describe`.
        values: The first present values of strings, of long vectors, and of numbers named like ids or dates.
        file_format: The value format that the reader of a text file has found.
        has_decimal_commas: Whether that file has decimal commas in any column.
        unit: The unit, or "", of strings that may be numbers or times.
        findings: The formats that parse all rows of such strings.
        attributes: The ML attributes of long vectors.
    """

    name: str
    type: pa.DataType
    holds: Content = "other"
    kind: str | None = None
    shape: Shape = ()
    lists: ListProfile | None = None
    longest_text: int = 0
    words: Mapping[str, Any] | None = None
    pixel_scale: tuple[float, float] | None = None
    is_distinct: bool = False
    is_key: bool = False
    counts_rows: bool = False
    is_saved_index: bool = False
    may_hold_codes: bool = False
    spells_chats: bool = False
    distinct_values: int = 0
    is_audio: bool = False
    filled_rows: int = 0
    field: pa.Field | None = None
    values: pa.Array | None = None
    file_format: str = ""
    has_decimal_commas: bool = False
    unit: str | None = None
    findings: Findings | None = None
    attributes: Mapping[str, Any] | None = None

    @property
    def is_row_id(self) -> bool:
        """Whether the column is named like an id and has no duplicates."""
        return self.is_distinct and KEY_NAME.fullmatch(self.name) is not None
