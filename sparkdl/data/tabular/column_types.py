"""Column kinds, which describe how a tabular column is encoded for a network."""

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
    """Base class of the column kinds: Number, Category, Categories, Sequence and Time."""

    def __post_init__(self) -> None:
        check_fields(self)
        for name, limit in FIELD_LIMITS.items():
            limits.check_limit(name, getattr(self, name, 0), limit)


@dataclass(frozen=True)
class Number(Kind):
    """A numeric feature.

    Args:
        missing: Imputation for missing values: the training "median" or "mean", or "zero".
        scale: "standard" standardizes the value. "quantile" standardizes its rank among the training rows, which is
            robust to outliers. "none" keeps it. "bins" gives [position, standardized value], where position is the
            quantile bin plus a fraction, or -1 if missing; tabular networks learn an embedding per bin.
        bins: Number of quantile bins.
        decimal: Decimal mark of numbers given as strings. With ",", dots separate thousands, as in 1.234,5.
    """

    missing: Literal["median", "mean", "zero"] = "median"
    scale: Literal["standard", "quantile", "none", "bins"] = "standard"
    bins: int = field(default=256, metadata=COUNT)
    decimal: Literal[".", ","] = "."


@dataclass(frozen=True)
class Category(Kind):
    """A categorical feature of strings, integers or booleans.

    Index 0 means missing and 1 means unseen. Known values follow in order of training frequency.

    Args:
        min_count: Values that occur less often are treated as unseen.
        size: Maximum vocabulary size. 0 means no limit.
        hash: If positive, hash the values into this many buckets instead of learning a vocabulary.
        dim: Embedding dimension. 0 lets the network choose.
    """

    min_count: int = field(default=1, metadata=COUNT)
    size: int = field(default=0, metadata=NATURAL)
    hash: int = field(default=0, metadata=NATURAL)
    dim: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Categories(Category):
    """A variable-length list of categories, such as a shopping basket. Also takes the arguments of `Category`.

    Args:
        length: Number of leading elements to keep. Shorter lists are padded with index 0. Required.
    """

    length: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Sequence(Kind):
    """A variable-length numeric time series.

    Each step is encoded as [standardized value, 1]. Missing steps and left padding are [0, 0], which recurrent and
    attention layers skip with `mask_value=0`.

    Args:
        length: Number of most recent steps to keep. Required.
    """

    length: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Time(Kind):
    """A date or timestamp. Each cyclical part is encoded as (sin, cos), so that hour 23 is close to hour 0.

    Args:
        parts: Any of "minute", "hour", "weekday", "monthday", "yearday" and "month".
        zone: Time zone to convert to, in any form that Spark accepts. Defaults to the zone of the training data, and is
            saved with the model. Naive timestamps are used as they are.
    """

    parts: tuple[str, ...] = ("hour", "weekday", "yearday")
    zone: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "parts", tuple(self.parts))
        unknown = [part for part in self.parts if part not in TIME_PARTS]
        if unknown or not self.parts:
            raise InvalidValueError(f"Time(parts={self.parts!r}): parts must be among {', '.join(TIME_PARTS)}.")
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))


# Kind names in configuration files and saved models.
KINDS: dict[str, type[Kind]] = {
    "number": Number,
    "category": Category,
    "categories": Categories,
    "sequence": Sequence,
    "time": Time,
}


def kind_to_json(kind: Kind) -> dict[str, Any]:
    """Return a column kind as a JSON-serializable dict."""
    name = next(name for name, cls in KINDS.items() if cls is type(kind))
    return {"kind": name, **{key: list(v) if isinstance(v, tuple) else v for key, v in vars(kind).items()}}


def kind_from_json(data: Mapping[str, Any]) -> Kind:
    """Rebuild a column kind from the output of `kind_to_json`."""
    return KINDS[data["kind"]](**{key: value for key, value in data.items() if key != "kind"})


def kind_of_column(name: str, given: Any) -> Kind:
    """Convert an entry of `DataSpec.columns` (a Kind, a kind name or a dict) to a Kind, or raise ConfigError."""
    if isinstance(given, Kind):
        return given
    arguments = {"kind": given} if isinstance(given, str) else given
    if not isinstance(arguments, Mapping) or arguments.get("kind") not in KINDS:
        raise ConfigError(f"data.columns: the kind of {name!r} must be one of {', '.join(KINDS)}; got {given!r}.")
    try:
        return kind_from_json(arguments)
    except (TypeError, ValueError) as e:
        raise ConfigError(f"data.columns, {name!r}: {e}") from e


def alike(a: Kind, b: Kind) -> bool:
    """Return whether two column kinds encode values identically.

    Vocabulary bounds are ignored, because they only matter during fitting. An empty time zone in `a` matches any.
    """
    if isinstance(a, Time) and isinstance(b, Time):
        a = replace(a, zone=a.zone or b.zone)
    if isinstance(a, Category) and isinstance(b, Category):
        a = replace(a, min_count=b.min_count, size=b.size)
    return a == b


def infer(name: str, kind: pa.DataType) -> Kind:
    """Infer a column's kind from its Arrow type. Raises DataError for lists and unsupported types."""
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
                f"column {name!r} holds lists of lists ({kind}), which tabular models do not support. Flatten them."
            )
        suggested = "sequence" if is_number(element) and not is_whole(element) else "categories"
        raise DataError(
            f"column {name!r} holds lists ({kind}), so data.columns must give its kind and maximum length, for "
            f'example kind="{suggested}" and length=50. Longer lists are truncated.'
        )
    raise DataError(
        f"column {name!r} has type {kind}, which is not supported as a feature. Remove it from data.features, or "
        "convert it to numbers, strings, dates or lists."
    )
