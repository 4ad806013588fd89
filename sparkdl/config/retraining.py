"""The sections of a configuration that say how a model is trained again, night after night, on what a lake holds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal

from sparkdl.errors import InvalidValueError
from sparkdl.fields import COUNT, FRACTION, NATURAL, NON_NEGATIVE, OPEN_UNIT, PATH
from sparkdl.train.metrics import Metric

__all__ = [
    "ChecksConfig",
    "EvaluationConfig",
    "LakeConfig",
    "Limits",
    "PartitionType",
    "RegistryConfig",
    "WindowConfig",
]

PartitionType = Literal["date", "timestamp", "int", "string"]


@dataclass(frozen=True)
class LakeConfig:
    """[lake]: the table whose rows are ordered into partitions, one a night as a rule, by the column `partition`.

    `path` is a folder with a subfolder `partition=VALUE` for each value, or with `format` "delta" or "iceberg" such a
    table; `table` is one that the Spark session knows, or with "iceberg" one of the catalog that `options` describe.
    `sql` selects from whatever the session knows, and from `{lake}`, the rows of `path` or `table` where one is given;
    `:start` and `:end` stand for `since` and the night's own value. `type` is that of the partition values, which are
    compared as such: 6 and 06 are one integer. Partitions before `since` are never looked at. `options` are the
    reader's.
    """

    partition: str
    path: Annotated[str, PATH] | None = None
    table: str | None = None
    sql: str | None = None
    format: str = "parquet"
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict)
    type: PartitionType = "date"
    since: str | None = None

    def __post_init__(self) -> None:
        if self.path is not None and self.table is not None:
            raise InvalidValueError("path and lake.table exclude each other. Keep one.")
        if self.path is None and self.table is None and self.sql is None:
            raise InvalidValueError("path is required: a path. Or give lake.table or lake.sql.")
        if self.sql is not None and ("{lake}" in self.sql) != (self.path is not None or self.table is not None):
            raise InvalidValueError(
                "sql selects from {lake} if lake.path or lake.table says what that is, and only then."
            )
        if (self.format == "delta" and self.path is None) or (
            self.format == "iceberg" and not (self.path or self.table)
        ):
            raise InvalidValueError(
                f'path is required with lake.format = "{self.format}". Or name the table without a format.'
            )


@dataclass(frozen=True)
class WindowConfig:
    """[window]: what a night trains on, beside the partitions that no version has seen as they are now.

    These are the latest `lookback` partitions before them once more, and of all older ones a share `replay` of the
    rows, other ones each night, against forgetting. The first version is trained on the latest `first` partitions, and
    on all of them with 0; what is older than these is left alone later, too.
    """

    lookback: int = field(default=0, metadata=NATURAL)
    replay: float = field(default=0.1, metadata=FRACTION)
    first: int = field(default=0, metadata=NATURAL)


@dataclass(frozen=True)
class Limits:
    """From where on a figure is told of in a warning, and from where on it stops the night; None for never."""

    warn: float | None = None
    stop: float | None = None

    def __post_init__(self) -> None:
        if self.warn is not None and self.stop is not None and self.stop < self.warn:
            raise InvalidValueError(f"stop must not be below warn; got {self.stop:g} and {self.warn:g}.")


@dataclass(frozen=True)
class ChecksConfig:
    """[checks]: what the new partitions are held against before they are trained on. Each key has `warn` and `stop`.

    min_rows: fewer rows of all new partitions together stop the night.
    rows: how many times more, or fewer, rows a partition has than the median one.
    duplicates: share of rows that are exact copies of others in the same partition.
    nulls: by how much a column's share of nulls has risen since the version in service was trained.
    outside: share of a column's numbers outside its range, `ranges` or else what that version was trained on.
    unseen: share of rows whose category that version has not seen.
    drift: population stability index of a feature against that version's rows, where it is higher than in any recent
      night; label_drift: of the label.
    """

    min_rows: int = field(default=1, metadata=COUNT)
    rows: Limits = field(default_factory=lambda: Limits(warn=3.0))
    duplicates: Limits = field(default_factory=lambda: Limits(warn=0.05))
    nulls: Limits = field(default_factory=lambda: Limits(warn=0.1))
    outside: Limits = field(default_factory=lambda: Limits(warn=0.01))
    unseen: Limits = field(default_factory=lambda: Limits(warn=0.05))
    drift: Limits = field(default_factory=lambda: Limits(warn=0.25))
    label_drift: Limits = field(default_factory=lambda: Limits(warn=0.25))
    ranges: Mapping[str, tuple[float, float]] = field(default_factory=dict)


@dataclass(frozen=True)
class EvaluationConfig:
    """[evaluation]: on which rows, and by which figure, a new version is held against the one in service.

    Both are judged on the latest `holdout` partitions, which neither was trained on; a later night trains on them. Of
    the rows of every partition, a `share` that their hash chooses is never trained on: those of older partitions show
    what a new version has forgotten. With `holdout` 0 versions are judged on that share of the new partitions.

    metric: log loss for classes and the mean squared error for values, where none is named. The new version takes the
    place of the other if it is not worse by more than `margin`, with a probability of at least `certainty` (0.5: more
    likely than not; 0.95: almost surely; 0.05: unless it is almost surely worse).
    floor: what no part of the rows may fall below, of those that have one value in one of the columns `slices` and are
    at least `least`; for an error, what none may rise above. forgetting: by how much the metric may worsen on the rows
    of older partitions; None for however much.
    """

    holdout: int = field(default=1, metadata=NATURAL)
    share: float = field(default=0.05, metadata=FRACTION)
    metric: Metric | None = None
    margin: float = field(default=0.0, metadata=NON_NEGATIVE)
    certainty: float = field(default=0.5, metadata=OPEN_UNIT)
    slices: tuple[str, ...] = ()
    floor: float | None = None
    least: int = field(default=100, metadata=COUNT)
    forgetting: Annotated[float, NON_NEGATIVE["within"]] | None = None

    def __post_init__(self) -> None:
        if not self.holdout and not self.share:
            raise InvalidValueError(
                "holdout and evaluation.share must not both be 0: there would be no rows to judge on."
            )


@dataclass(frozen=True)
class RegistryConfig:
    """[registry]: the folder of all versions, on any file system, and the model's name in it; the last `keep` stay.

    optimizer_state: whether versions keep what their optimizer remembers, from which the next night goes on; with Adam
    that makes them three times as large. Otherwise it starts anew.
    mlflow: address of a tracking server or database, in whose registry the version in service is called "champion".
    """

    path: Annotated[str, PATH]
    name: str
    keep: int = field(default=30, metadata=COUNT)
    optimizer_state: bool = False
    mlflow: str | None = None
