"""What a column of a table is to a network: its kind, and how its values are prepared.

`infer` chooses a kind by the column's type where the user has said nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import pyarrow as pa

from sparkdl import limits
from sparkdl.data.io.arrow import is_list, is_number, is_text, is_whole
from sparkdl.data.io.zones import normalize_zone
from sparkdl.errors import ConfigError, DataError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL, check_fields

__all__ = [
    "KINDS",
    "TIME_PARTS",
    "Categories",
    "Category",
    "Kind",
    "Number",
    "Sequence",
    "Time",
    "alike",
    "infer",
    "kind_from_json",
    "kind_of_column",
    "kind_to_json",
]

FIELD_LIMITS = {
    "hash": limits.MAX_HASH_BUCKETS,
    "length": limits.MAX_LIST_LENGTH,
    "bins": limits.MAX_BINS,
    "dim": limits.MAX_EMBEDDING_DIM,
}
TIME_PARTS = ("minute", "hour", "weekday", "monthday", "yearday", "month")


@dataclass(frozen=True)
class Kind:
    """Base of the kinds of columns; each is a frozen dataclass of its own settings."""

    def __post_init__(self) -> None:
        check_fields(self)
        for name, limit in FIELD_LIMITS.items():
            limits.check_limit(name, getattr(self, name, 0), limit)


@dataclass(frozen=True)
class Number(Kind):
    """A number.

    missing: what stands in for a null, of the training rows: "median", "mean", or "zero".
    scale: "standard" subtracts the mean and divides by the deviation; "quantile" takes the share of training rows
      below the value, brought to mean 0 and deviation 1, which outliers do not disturb; "none" leaves it as it is.
      "bins" gives [position, value]: where the value lies among `bins` quantiles, as bin + fraction, with -1 for a
      null, and the value scaled by "standard"; networks for tables learn a vector for each bin.
    decimal: what stands before the fraction where numbers come as text. With "," dots part thousands: 1.234,5.
    """

    missing: Literal["median", "mean", "zero"] = "median"
    scale: Literal["standard", "quantile", "none", "bins"] = "standard"
    bins: int = field(default=256, metadata=COUNT)
    decimal: Literal[".", ","] = "."


@dataclass(frozen=True)
class Category(Kind):
    """One of several values: strings, whole numbers or booleans, of which each gets an index.

    Values are numbered by how often the training rows have them. Index 0 stands for a missing value, 1 for one that is
    not in the vocabulary. min_count leaves out rarer values; size bounds their number (0: no bound). hash: no
    vocabulary is learnt, and so many indices are shared by all values. dim: entries of the vector that an index gets in
    networks for tables; 0 chooses.
    """

    min_count: int = field(default=1, metadata=COUNT)
    size: int = field(default=0, metadata=NATURAL)
    hash: int = field(default=0, metadata=NATURAL)
    dim: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Categories(Category):
    """A list of categories of uneven length, such as a basket: the first `length` of them, then zeros."""

    length: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Sequence(Kind):
    """A list of numbers in time, of uneven length: the last `length` of them.

    Each step is [value, 1], standardised over all steps; steps that are missing, or before the first, are [0, 0], which
    recurrent and attention layers with mask_value = 0 skip.
    """

    length: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Time(Kind):
    """A date or a time. Each part becomes (sin, cos) of its place in its round: hour 23 lies beside hour 0.

    zone: whose clock counts for points in time; if empty, that of the first training data, which stays with the model.
    Times without a zone are what the clock shows.
    """

    parts: tuple[str, ...] = ("hour", "weekday", "yearday")
    zone: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "parts", tuple(self.parts))
        unknown = [part for part in self.parts if part not in TIME_PARTS]
        if unknown or not self.parts:
            raise InvalidValueError(f"Time(parts={self.parts!r}): parts are some of {', '.join(TIME_PARTS)}.")
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))


# What a configuration may name.
KINDS: dict[str, type[Kind]] = {
    "number": Number,
    "category": Category,
    "categories": Categories,
    "sequence": Sequence,
    "time": Time,
}


def kind_to_json(kind: Kind) -> dict[str, Any]:
    """Plain values."""
    name = next(name for name, cls in KINDS.items() if cls is type(kind))
    return {"kind": name, **{key: list(v) if isinstance(v, tuple) else v for key, v in vars(kind).items()}}


def kind_from_json(data: Mapping[str, Any]) -> Kind:
    """What `kind_to_json` gave."""
    return KINDS[data["kind"]](**{key: value for key, value in data.items() if key != "kind"})


def kind_of_column(name: str, given: Any) -> Kind:
    """The kind that is given as an object, by its name, or as a table as in a configuration. Errors: ConfigError."""
    if isinstance(given, Kind):
        return given
    table = {"kind": given} if isinstance(given, str) else given
    if not isinstance(table, Mapping) or table.get("kind") not in KINDS:
        raise ConfigError(f"data.columns takes {name!r} as one of {', '.join(KINDS)}; got {given!r}.")
    try:
        return kind_from_json(table)
    except (TypeError, ValueError) as e:
        raise ConfigError(f"data.columns, {name!r}: {e}") from e


def alike(a: Kind, b: Kind) -> bool:
    """Whether both prepare values in the same way. The bounds of a vocabulary count only while it is learnt.

    A time zone that is left open in `a` is that of `b`.
    """
    if isinstance(a, Time) and isinstance(b, Time):
        a = replace(a, zone=a.zone or b.zone)
    if isinstance(a, Category) and isinstance(b, Category):
        a = replace(a, min_count=b.min_count, size=b.size)
    return a == b


def infer(name: str, kind: pa.DataType) -> Kind:
    """The kind of a column about which nothing was said. Errors: DataError for a type that needs a word."""
    if is_number(kind):
        return Number()
    if is_text(kind):
        return Category()
    if pa.types.is_date(kind):
        return Time(("weekday", "yearday"))
    if pa.types.is_timestamp(kind):
        return Time()
    if is_list(kind):
        element = kind.value_type
        if is_list(element):
            raise DataError(
                f"column {name!r} holds lists of lists ({kind}), of which no feature is made. Flatten them."
            )
        what = "sequence" if is_number(element) and not is_whole(element) else "categories"
        raise DataError(
            f"column {name!r} holds lists ({kind}): say how long they may be and what they are, as in "
            f'[data.columns] {name} = {{ kind = "{what}", length = 50 }}; longer ones are cut.'
        )
    raise DataError(
        f"column {name!r} has type {kind}, of which no feature is made. Leave it out of data.features, or turn it into "
        "numbers, strings, dates or lists first."
    )
