"""Column kinds, which describe how a tabular column is encoded for a network."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Literal

import pyarrow as pa
from typing_extensions import Self

from sparkdl import limits
from sparkdl.data.io.arrow import fits_int64, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.data.io.zones import normalize_zone
from sparkdl.errors import ConfigError, DataError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL, check_fields

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder

__all__ = [
    "KINDS",
    "TIME_PARTS",
    "Categories",
    "Category",
    "Image",
    "Kind",
    "Number",
    "PretrainedKind",
    "Sequence",
    "SparseVector",
    "Text",
    "Time",
    "has_same_encoding",
    "infer_column_kind",
    "kind_from_json",
    "kind_to_json",
    "parse_column_kind",
]

FIELD_LIMITS = {
    "hash": limits.MAX_HASH_BUCKETS,
    "length": limits.MAX_LIST_LENGTH,
    "max_length": limits.MAX_LIST_LENGTH,
    "bins": limits.MAX_BINS,
    "dim": limits.MAX_EMBEDDING_DIM,
}
TIME_PARTS = ("minute", "hour", "weekday", "monthday", "yearday", "month")


@dataclass(frozen=True)
class Kind:
    """Base class of the column kinds, such as Number, Category and Text.

    A kind specifies how a tabular column is encoded as a network input.
    """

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
        adaptive: Treat `bins` as an upper bound. A column gets a bin per value if its values repeat often, and at most
            32 bins otherwise.
    """

    missing: Literal["median", "mean", "zero"] = "median"
    scale: Literal["standard", "quantile", "none", "bins"] = "standard"
    bins: int = field(default=256, metadata=COUNT)
    decimal: Literal[".", ","] = "."
    adaptive: bool = field(default=False, kw_only=True)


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
        trend: Add the time's rank among the training rows, so that years differ. Times outside the training period get
            the rank of its nearest end. By default, it is added unless `parts` is customized.
    """

    parts: tuple[str, ...] = ("hour", "weekday", "yearday")
    zone: str = ""
    trend: bool | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "parts", tuple(self.parts))
        unknown = [part for part in self.parts if part not in TIME_PARTS]
        if unknown or not self.parts:
            raise InvalidValueError(f"Time(parts={self.parts!r}): parts must be among {', '.join(TIME_PARTS)}.")
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))


@dataclass(frozen=True)
class SparseVector(Kind):
    """A wide vector that is mostly zeros, such as the output of HashingTF. Only nonzero entries cost memory and time.

    Args:
        size: Length of the vectors.
        dim: Embedding dimension. 0 lets the network choose.
    """

    size: int = field(metadata=COUNT)
    dim: int = field(default=0, metadata=NATURAL)

    def __post_init__(self) -> None:
        super().__post_init__()
        limits.check_limit("size", self.size, limits.MAX_HASH_BUCKETS)


@dataclass(frozen=True)
class PretrainedKind(Kind):
    """Base class of the column types that can use a pretrained encoder: Text and Image.

    The driver attaches the loaded encoder to this object, which is then sent to the workers. The loaded encoder is not
    a dataclass field, so comparisons and JSON ignore it.
    """

    encoder: str = ""
    tune: Literal["frozen", "lora", "full"] = "frozen"
    revision: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "encoder", os.fspath(self.encoder))
        if not self.encoder and (self.is_fine_tuned or self.revision):
            raise InvalidValueError(
                "The Text and Image arguments tune and revision apply to a pretrained model, but none is set. "
                "Name one in encoder, as a Hugging Face model name or a local folder."
            )

    @property
    def is_fine_tuned(self) -> bool:
        """Whether the column's pretrained encoder is fine-tuned with the network instead of being frozen."""
        return self.tune != "frozen"

    @property
    def is_frozen(self) -> bool:
        """Whether the column uses a pretrained encoder with fixed weights, applied once while reading the data."""
        return bool(self.encoder) and not self.is_fine_tuned

    @property
    def is_loaded(self) -> bool:
        """Whether the pretrained encoder has been loaded and attached to this column type."""
        return "_loaded" in vars(self)

    def with_encoder(self, encoder: Encoder) -> Self:
        """Return a copy of this column type with the loaded pretrained encoder attached."""
        new = replace(self)
        vars(new)["_loaded"] = encoder
        return new

    def get_encoder(self) -> Encoder:
        """Return the loaded encoder, or raise ConfigError if there is none."""
        if not self.is_loaded:
            raise ConfigError(
                f"The pretrained encoder {self.encoder!r} is not loaded. Obtain the model from sparkdl.fit or "
                "sparkdl.load, which load its encoders."
            )
        encoder: Encoder = vars(self)["_loaded"]
        return encoder


@dataclass(frozen=True)
class Text(PretrainedKind):
    """Free text in any script, encoded as hashed word and character n-grams or by a pretrained model.

    Null and blank strings are missing values.

    Args:
        encoder: Hugging Face model name or local folder. Without it, n-grams are used and nothing is downloaded.
        tune: "frozen" encodes each row once. "lora" trains small adapters in the encoder, and "full" all its weights.
        revision: Branch, tag or commit of the encoder. Defaults to the latest.
        max_length: Number of leading tokens to keep. 0 means the encoder's limit, or 1,000 words for n-grams.
        hash: Number of hash buckets for n-grams.
        dim: Embedding dimension of n-grams. 0 lets the network choose.
    """

    max_length: int = field(default=0, metadata=NATURAL)
    hash: int = field(default=1 << 17, metadata=COUNT)
    dim: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Image(PretrainedKind):
    """Image files as bytes, or Spark image structs, of any size. A pretrained model encodes them.

    Args:
        encoder: Hugging Face model name or local folder. Required.
        tune: "frozen" encodes each row once. "lora" trains small adapters in the encoder, and "full" all its weights.
        revision: Branch, tag or commit of the encoder. Defaults to the latest.
        size: Side length in pixels to which images are resized. 0 means the encoder's own.
    """

    size: int = field(default=0, metadata=NATURAL)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.encoder:
            raise InvalidValueError(
                'An image column needs an encoder, such as "timm/resnet18.a1_in1k". To train on images from scratch, '
                'set data.image = "encoded" instead.'
            )


# Kind names in configuration files and saved models.
KINDS: dict[str, type[Kind]] = {
    "number": Number,
    "category": Category,
    "categories": Categories,
    "sequence": Sequence,
    "time": Time,
    "text": Text,
    "image": Image,
    "sparse_vector": SparseVector,
}


def kind_to_json(kind: Kind) -> dict[str, Any]:
    """Convert a column's encoding settings, such as a `Number` or `Category`, to a JSON-serializable dict."""
    name = next(name for name, cls in KINDS.items() if cls is type(kind))
    values = {f.name: getattr(kind, f.name) for f in fields(kind)}
    return {"kind": name, **{key: list(v) if isinstance(v, tuple) else v for key, v in values.items()}}


def kind_from_json(data: Mapping[str, Any]) -> Kind:
    """Rebuild a column's encoding settings, such as a `Number` or `Category`, from the output of `kind_to_json`."""
    return KINDS[data["kind"]](**{key: value for key, value in data.items() if key != "kind"})


def parse_column_kind(name: str, given: Any) -> Kind:
    """Build a column's encoding settings, such as `Category()`, from a name like "category" or a dict of arguments.

    A settings object is returned unchanged. Raise ConfigError for an unknown name or invalid arguments.
    """
    if isinstance(given, Kind):
        return given
    arguments = {"kind": given} if isinstance(given, str) else given
    if not isinstance(arguments, Mapping) or arguments.get("kind") not in KINDS:
        raise ConfigError(f"data.columns: the kind of {name!r} must be one of {', '.join(KINDS)}; got {given!r}.")
    try:
        return kind_from_json(arguments)
    except (TypeError, ValueError) as e:
        raise ConfigError(f"data.columns has invalid settings for column {name!r}: {e}") from e


def has_same_encoding(a: Kind, b: Kind) -> bool:
    """Return whether two column configurations, such as two `Category` objects, encode values identically.

    `min_count` and `size` of a vocabulary are ignored, because they only matter during fitting. If `a` has no time
    zone, the time zone of `b` is ignored.
    """
    if isinstance(a, Time) and isinstance(b, Time):
        a = replace(a, zone=a.zone or b.zone)
    if isinstance(a, Category) and isinstance(b, Category):
        a = replace(a, min_count=b.min_count, size=b.size)
    return a == b


def infer_column_kind(name: str, arrow_type: pa.DataType) -> Kind:
    """Infer a column's encoding, such as Number or Category, from its Arrow type.

    Raise DataError for lists and unsupported types.
    """
    if is_number(arrow_type):
        return Number()
    if is_text(arrow_type):
        return Category()
    if pa.types.is_date(arrow_type):
        return Time(("weekday", "yearday"))
    if pa.types.is_timestamp(arrow_type):
        return Time()
    if is_list(arrow_type):
        element = arrow_type.value_type
        if is_list(element):
            raise DataError(
                f"column {name!r} holds lists of lists ({arrow_type}), which tabular models do not support. "
                "Flatten them."
            )
        suggested = "sequence" if is_number(element) and not fits_int64(element) else "categories"
        raise DataError(
            f"column {name!r} holds lists ({arrow_type}), so data.columns must give its kind and maximum length, for "
            f'example kind="{suggested}" and length=50. Longer lists are truncated.'
        )
    if is_ml_vector_type(arrow_type):
        raise DataError(
            f"column {name!r} holds vectors, which are not supported as a feature beside other columns by default. In "
            'data.columns, set its kind to "sparse_vector" and give its size.'
        )
    raise DataError(
        f"column {name!r} has type {arrow_type}, which is not supported as a feature. Remove it from data.features, or "
        "convert it to numbers, strings, dates or lists."
    )
