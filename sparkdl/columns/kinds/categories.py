"""The column kinds of categories, lists of categories and sentences."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.inputs import Input
from sparkdl._base.limits import MAX_CATEGORY_BYTES
from sparkdl._base.omissions import PlainDefault, apply_default
from sparkdl._base.typing import Array
from sparkdl.columns._decimals import respell_numbers
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnSource, ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.columns.text.words import split_sentences
from sparkdl.columns.vocabulary import FIRST, MISSING, UNSEEN, Vocabulary
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import fits_int64, get_element_type, is_number, is_text
from sparkdl.read.io.normalize import (
    normalize_string_array,
    nullify_oversized_strings,
    parse_integers,
    record_unparsable_rows,
    trim_and_mask_missing,
)

MANY_VALUES = 100  # `DataSpec.min_category_count` applies to columns with more distinct values
MAX_WORD_LENGTH = 100  # characters that identify a word, so that a pasted blob does not make its row invalid
INEXACT = "not exact as a float; name the column in data.text"


@dataclass(frozen=True)
class Category(Kind):
    """A categorical feature of strings, integers or booleans.

    Index 0 means missing and 1 means unseen. Known values follow in order of training frequency.

    Args:
        min_count: Values in fewer rows are treated as unseen. If omitted, `DataSpec.min_category_count` decides, and a
            value needs at least 3 rows.
        size: Maximum vocabulary size. 0 means no limit.
        hash: If positive, hash the values into this many buckets instead of learning a vocabulary.
        dim: Embedding dimension. 0 lets the network choose.
        amounts: For a column in `DataSpec.ambiguous`, the format of a number within each string: "decimal-point" or
            "decimal-comma". That number and the text around it, such as 1.2 and "$#B", become two further inputs.
    """

    min_count: int | None = field(default=None, metadata=COUNT)
    size: int = field(default=0, metadata=NATURAL)
    hash: int = field(default=0, metadata=NATURAL)
    dim: int = field(default=0, metadata=NATURAL)
    amounts: Literal["", "decimal-point", "decimal-comma"] = field(default="", kw_only=True)

    stored_dtype = "u8"
    drift_group: ClassVar[Literal["numbers", "categories", "others"]] = "categories"
    is_refitted = True
    resolved_min_count = PlainDefault(1)

    @property
    def has_vocabulary(self) -> bool:
        return not self.hash

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        column = super().resolve_column(name, arrow_type)
        element = get_element_type(arrow_type)
        is_decimal = column.source == "text" and pa.types.is_decimal(element)
        return replace(column, scale=element.scale) if is_decimal else column

    def infer_source(self, name: str, arrow_type: pa.DataType) -> ColumnSource:
        if not (is_text(arrow_type) or is_number(arrow_type) or pa.types.is_time(arrow_type)):
            raise base.build_type_error(name, arrow_type, "strings, integers or booleans")
        # Types that can exceed int64 are compared by their decimal digits.
        return "whole" if fits_int64(arrow_type) or pa.types.is_floating(arrow_type) else "text"

    def align_source(self, trained: ColumnSource, new: TableColumn, phrase: str, has_digits: bool) -> ColumnSource:
        if {trained, new.source} != {"text", "whole"}:
            return new.source
        if trained == "whole" or has_digits:
            return trained
        if pa.types.is_floating(new.arrow_type):
            return "nothing"
        raise DataError(
            f"column {new.name!r} holds whole numbers, but {phrase} strings, so its categories would not match. Read "
            "the column as strings, the type that it had in training."
        )

    def choose_role(self, trained: ColumnSource | None) -> base.Role:
        return "text" if trained == "text" else "code"

    def inherit(self, trained: Self) -> Self:
        return replace(self, min_count=trained.min_count, size=trained.size, amounts=self.amounts or trained.amounts)

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Any:
        """Dictionary-encode the values, as normalized strings if the column holds text, otherwise as integers."""
        text = column.source == "text"
        if pa.types.is_time(values.type):  # in the spelling that Spark's readers give a time of day
            values = values.cast(pa.time64("us"), safe=False).cast(pa.string())
        is_float = pa.types.is_floating(values.type)
        respells = text and column.scale is not None and column.scale != _get_printed_scale(values.type)
        if respells and is_float:
            values = _read_exact_floats(column, values, problems)
        elif not text or is_float:
            values = _read_integers(column, values, missing, problems)
        if text:
            values = nullify_oversized_strings(column.name, values.cast(pa.string()), MAX_CATEGORY_BYTES, problems)
        coded = values.dictionary_encode()
        distinct = coded.dictionary
        index = (coded.indices.fill_null(-1) if coded.null_count else coded.indices).to_numpy(zero_copy_only=False)
        if text and (distinct := normalize_string_array(trim_and_mask_missing(distinct, missing))).null_count:
            present = distinct.is_valid().to_numpy(zero_copy_only=False)
            index = np.append(np.where(present, np.cumsum(present) - 1, -1), -1)[index]
        distinct = distinct.drop_null()
        if respells:
            distinct = respell_numbers(distinct, cast(int, column.scale))
        return base.EncodedCategories(distinct, index)

    def find_missing(self, stored: Array) -> Array:
        return np.asarray(stored == 0)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        if stats.counts is None:
            return CategoryFeatureEncoder(column, None)
        has_many = (self.resolved_min_count, self.size) == (1, 0) and len(stats.counts) > MANY_VALUES
        default = max(stats.min_category_count if has_many else self.resolved_min_count, stats.min_stored_rows)
        min_count = default if column.origin else apply_default(self.min_count, default)
        vocabulary = Vocabulary.fit(stats.counts, min_count, self.size, stats.initial_vocabulary)
        return CategoryFeatureEncoder(column, vocabulary)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        vocabulary = state["vocabulary"]
        return CategoryFeatureEncoder(column, None if vocabulary is None else Vocabulary.from_json(vocabulary))


@dataclass(frozen=True)
class Categories(Category):
    """A variable-length list of categories, such as a shopping basket. Also takes the arguments of `Category`.

    Args:
        length: Number of elements to keep. Shorter lists are padded with index 0. Required.
        padding: The id with which the lists are already padded, such as 0 or -100. It is dropped wherever it occurs.
        keeps_last: Keep the end of a longer list, as suits a history, instead of its start.
    """

    length: int = field(default=0, metadata=NATURAL)
    padding: int | None = field(default=None, kw_only=True)
    keeps_last: bool = field(default=False, kw_only=True)

    noun = "list"

    def inherit(self, trained: Self) -> Self:
        return replace(super().inherit(trained), keeps_last=trained.keeps_last)

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Any:
        coded, row, position, lengths = base.read_list_elements(super().read, column, values, missing, problems)
        which = coded.which
        if self.padding is not None:
            is_padding = pc.equal(coded.values.cast(pa.string()), str(self.padding))
            is_token = ~np.isin(which, np.flatnonzero(is_padding))
            row = row[is_token]
            which = which[is_token]
            position = np.arange(len(row)) - np.searchsorted(row, row)
            lengths = np.bincount(row)
        end = "last" if self.keeps_last else "first"
        problems.count_truncated(column.name, lengths, self.length, end, "its length in data.columns")
        if self.keeps_last:
            position -= np.maximum(lengths - self.length, 0)[row]
        kept = (position >= 0) & (position < self.length)
        index = np.full((len(values), self.length), -1)
        index[row[kept], position[kept]] = which[kept]
        return base.EncodedCategories(coded.values, index)


@dataclass(frozen=True)
class Words(Categories):
    """A sentence as the list of its lowercase words and punctuation. Also takes the arguments of `Categories`.

    Scripts without spaces, such as Chinese and Thai, are split into characters.

    Args:
        min_count: Words in fewer rows are treated as unseen, which trains the embedding of new words. If omitted, a
            word needs 3 rows.
    """

    resolved_min_count = PlainDefault(2)
    drift_group = "others"
    noun = "string"

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        if pa.types.is_null(arrow_type) or pa.types.is_floating(arrow_type):  # pandas types an empty column as float64
            return super().resolve_column(name, arrow_type)
        if not (is_text(arrow_type) or fits_int64(arrow_type)):
            raise base.build_type_error(name, arrow_type, "strings")
        return replace(super().resolve_column(name, pa.list_(pa.string())), arrow_type=arrow_type)

    def choose_role(self, trained: ColumnSource | None) -> base.Role:
        return "text"

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Any:
        # A marker such as "null" stands for a whole string, and is an ordinary word within one.
        lists = split_sentences(trim_and_mask_missing(values.cast(pa.string()), missing))
        words = pc.utf8_slice_codeunits(lists.values, 0, MAX_WORD_LENGTH)
        return super().read(column, pa.LargeListArray.from_arrays(lists.offsets, words), (), problems)


@dataclass(frozen=True, eq=False)
class CategoryFeatureEncoder(Feature):
    """Maps a category, or a list of categories, to embedding indices."""

    vocabulary: Vocabulary | None  # None: hashed

    @property
    def input_spec(self) -> Input:
        kind = cast(Category, self.column.kind)
        size = FIRST + kind.hash if self.vocabulary is None else self.vocabulary.size
        return Input(self.column.name, (kind.list_length or 1,), size, dim=kind.dim)

    def encode(self, stored: Array) -> Array:
        if self.vocabulary is not None:
            index = self.vocabulary.encode(stored)
        else:
            buckets = np.uint64(cast(Category, self.column.kind).hash)
            index = np.where(stored == 0, MISSING, FIRST + (stored % buckets).astype(np.int64))
        return index.reshape(len(stored), -1).astype(np.float64)

    def describe(self) -> str:
        noun = "list of categories" if self.column.kind.list_length else "category"
        if self.vocabulary is None:
            return f"{noun}, hashed to {cast(Category, self.column.kind).hash:,} indices"
        return f"{noun}, {len(self.vocabulary.values):,} values"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"vocabulary": None if self.vocabulary is None else self.vocabulary.to_json()}

    @property
    def index_vocabulary(self) -> Vocabulary | None:
        return self.vocabulary

    def _decode(self, scores: Array) -> pa.Array:
        """Return the category with the highest of the indices' scores (N, K), or null for an unseen value."""
        assert self.vocabulary is not None
        best = scores[:, UNSEEN:].argmax(axis=1) + UNSEEN
        return self.vocabulary.values.take(pa.array(best - FIRST, mask=best < FIRST))

    def choose_onnx_dtype(self, requested: str) -> str:
        return "int64"

    def describe_onnx_input(self) -> dict[str, Any]:
        if self.vocabulary is None:
            raise NotImplementedError("its categories are hashed. Train without hash, so that it has a vocabulary.")
        details = {"missing": MISSING, "unseen": UNSEEN, "first": FIRST, "values": self.vocabulary.values.to_pylist()}
        if (padding := getattr(self.column.kind, "padding", None)) is not None:
            details["padding"] = padding
        return details


def _get_printed_scale(arrow_type: pa.DataType) -> int | None:
    """Return the decimal places that values of a type have as strings, or None if that depends on the value."""
    if pa.types.is_decimal(arrow_type):
        return int(arrow_type.scale)
    return 0 if pa.types.is_integer(arrow_type) else None


def _read_exact_floats(column: TableColumn, values: pa.Array, problems: InvalidRowCollector) -> pa.Array:
    """Replace NaN with null, and reject floats that are too large to tell neighboring integers apart."""
    x = pc.if_else(pc.is_nan(values), None, values)
    exact = pc.if_else(pc.less_equal(pc.abs(x.cast(pa.float64())), float(base.MAX_EXACT_INTEGER)), x, None)
    return record_unparsable_rows(column.name, INEXACT, x, exact, problems)


def _read_integers(column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> pa.Array:
    """Convert a column of any numeric or string type to int64, exactly."""
    if fits_int64(values.type):
        return values.cast(pa.int64())
    if not pa.types.is_floating(values.type):
        texts = trim_and_mask_missing(values, missing)
        return record_unparsable_rows(column.name, "not an integer", texts, parse_integers(texts), problems)
    x = pc.if_else(pc.is_nan(values), None, values).cast(pa.float64())  # pandas stores nullable integers as floats
    integral = pc.if_else(pc.and_(pc.is_finite(x), pc.equal(pc.floor(x), x)), x, None)
    record_unparsable_rows(column.name, "not an integer", x, integral, problems)
    return _read_exact_floats(column, integral, problems).cast(pa.int64())
