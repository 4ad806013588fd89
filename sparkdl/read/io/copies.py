"""Faithful copies of the input's columns in predictions.

The model needs `1.10` as a number, but the output needs the text. So for each column that parsing would alter, the
reader adds a second column with the original text, which replaces the first one after scoring. If the output replaces
the input, the reader also refuses a file with content that the output would lack.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

ORIGINAL = "__sparkdl_text_"  # prefix of the column that holds another column's original text
DOUBLE_DIGITS = 15  # a double keeps this many decimal digits in any case

_WHOLE = r"-?(0|[1-9]\d*)"
_DATE = r"\d{4}-\d\d-\d\d"
# A value has the first spelling that matches, or else the spelling "other".
SPELLINGS = {
    "whole": r"0|-?[1-9]\d*",
    "shortest": rf"{_WHOLE}\.\d*[1-9]|-?[1-9](\.\d*[1-9])?e[+-]\d+|-?[1-9]\.(0|\d*[1-9])E-?\d+",
    "point zero": rf"{_WHOLE}\.0",
    "date": _DATE,
    "time": rf"{_DATE}[T ]\d\d:\d\d(:\d\d(\.\d{{1,6}}0*)?)?(Z|\+00:00)?",
    "lower": "true|false",
    "title": "True|False",
    "upper": "TRUE|FALSE",
    "leading zero": r"\s*-?0\d+\s*",
    "identifier": r"\s*(\+.*|\d+[eE]\d+)\s*",
    "decimal comma": r"-?[\d.]+,\d+",
}
# Each of these identifies its values completely. Two in one column, as in 1 and 1.0, may tell values apart.
EXACT_STYLES = frozenset({"whole", "point zero", "date", "time", "lower", "title", "upper"})


def find_spellings(texts: pa.Array) -> frozenset[str]:
    """Return the spellings that occur among strings, and "long" if a double would round one of the numbers."""
    remaining = texts.drop_null()
    spellings = set()
    for name, regex in SPELLINGS.items():
        matches = pc.match_substring_regex(remaining, f"^({regex})$")
        if not matches.true_count:
            continue
        spellings.add(name)
        if name in ("whole", "shortest", "point zero") and not _fit_doubles(remaining.filter(matches)):
            spellings.add("long")
        remaining = remaining.filter(pc.invert(matches))
    if len(remaining):
        spellings.add("other")
    return frozenset(spellings)


def _fit_doubles(numbers: pa.Array) -> bool:
    def extract_digits(texts: pa.Array) -> pa.Array:
        return pc.utf8_trim(pc.replace_substring_regex(texts, r"[eE].*|\D", ""), "0")

    has_huge_exponent = pc.match_substring_regex(numbers, r"[eE][+-]?\d{3}")
    doubtful = numbers.filter(pc.or_(pc.greater(pc.binary_length(numbers), DOUBLE_DIGITS), has_huge_exponent))
    return bool(extract_digits(doubtful).equals(extract_digits(doubtful.cast(pa.float64()).cast(pa.string()))))


def _is_exact(spellings: frozenset[str], kind: pa.DataType) -> bool:
    """Return whether values of a type say all that their text says."""
    styles = spellings - {"shortest"}
    if pa.types.is_integer(kind):
        styles -= {"long"}
    return len(styles) <= 1 and styles <= EXACT_STYLES


@dataclass(frozen=True)
class CopyTarget:
    """The output to which the input columns are copied.

    Attributes:
        format: Format of the output, such as "csv".
        partition_by: Partition columns of the output.
        text_columns: The columns that an existing output stores as strings, in lower case.
        typed_columns: The columns that an existing output stores with another type, in lower case.
        integer_folders: The partition columns whose existing folder names all hold plain integers, in lower case.
        replaces_input: Whether the output takes the place of the input, and is then the only copy of its content.
        kept: The input columns to copy to the output. None means all.
    """

    format: str
    partition_by: Sequence[str] = ()
    text_columns: frozenset[str] = frozenset()
    typed_columns: frozenset[str] = frozenset()
    integer_folders: frozenset[str] = frozenset()
    replaces_input: bool = False
    kept: Sequence[str] | None = None

    def require_column_types(self, input_format: str) -> None:
        """Raise ConfigError if text files would replace an input whose format stores column types."""
        if self.replaces_input and self.format in ("csv", "json", "text", "xml") and self.format != input_format:
            raise build_loss_error(f"the column types of its {input_format} files, because the output is {self.format}")

    def needs_original(
        self, name: str, kind: pa.DataType, spellings: frozenset[str], *, is_parsed_on_purpose: bool, is_json: bool
    ) -> bool:
        """Return whether the output gets a column's text instead of its parsed values.

        Args:
            name: The column.
            kind: The type of its parsed values.
            spellings: The result of `find_spellings` for all its text.
            is_parsed_on_purpose: Whether the model or a reader option says that it holds quantities or times.
            is_json: Whether the input is JSON, whose text values are strings.
        """
        is_partition = name in self.partition_by
        if name.lower() in self.text_columns or (not is_partition and self.format == "csv"):
            return True
        if not is_partition and self.format == "json" and (is_json or pa.types.is_temporal(kind)):
            return True
        if pa.types.is_string(kind):
            return self.replaces_input
        may_lose_digits = "long" in spellings or pa.types.is_timestamp(kind)
        if is_parsed_on_purpose and not (self.replaces_input and may_lose_digits):
            has_leading_zeros = "leading zero" in spellings and not pa.types.is_temporal(kind)
            return has_leading_zeros and name.lower() not in self.typed_columns | self.integer_folders
        if _is_exact(spellings, kind):
            return False
        if name.lower() not in self.typed_columns or spellings & {"identifier", "long"}:
            return True
        inform(
            log,
            "The existing output does not store column %r as text, so spellings such as trailing zeros are not kept. "
            "Write to a new output to keep them.",
            name,
        )
        return False

    def list_text_folders(self, folders: Iterable[Mapping[str, str | None]], used: Collection[str]) -> list[str]:
        """Return the columns of `key=value` folders that stay strings, such as `shop=04`, except the `used` ones."""
        values: dict[str, set[str]] = {}
        for folder in folders:
            for name, value in folder.items():
                if value is not None and name not in used:
                    values.setdefault(name, set()).add(value)
        return [name for name, texts in values.items() if self._is_text_folder(name, texts)]

    def _is_text_folder(self, name: str, texts: Collection[str]) -> bool:
        if name.lower() in self.text_columns:
            return True
        if name.lower() in self.typed_columns | self.integer_folders:  # month=01 must replace the earlier month=1
            return len({text.lstrip("0") for text in texts}) < len(texts)
        return find_spellings(pa.array(list(texts))) not in ({"whole"}, {"whole", "long"}, {"date"})


def build_loss_error(loss: str) -> ConfigError:
    """Build the error for predictions that would overwrite their input and lose `loss`, such as "its title rows"."""
    return ConfigError(f"The predictions would replace the input, and lose {loss}. Choose another output path.")


def map_copied_columns(names: Collection[str]) -> dict[str, str]:
    """Map each input column to the column that holds its copy, given the names of all columns that were read."""
    originals = {name.removeprefix(ORIGINAL): name for name in names if name.startswith(ORIGINAL)}
    return {name: originals.get(name, name) for name in names if not name.startswith(ORIGINAL)}
