"""Configuration sections for scheduled retraining on a data lake."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Literal

from sparkdl._base.fields import COUNT, FRACTION, NATURAL, NON_NEGATIVE, OPEN_UNIT, PATH
from sparkdl.errors import InvalidValueError
from sparkdl.read.event_join.plan import EventJoin
from sparkdl.train.metrics import Metric

PartitionType = Literal["date", "timestamp", "int", "string"]


@dataclass(frozen=True, kw_only=True)
class EventsConfig:
    """One `[[lake.events]]` table: events that training, scoring and monitoring attach to the rows of the lake.

    The keys from `key` on are the arguments of `sparkdl.attach_events`.

    Args:
        path: Folder of files, or the location of a Delta or Iceberg table.
        table: Table in the Spark catalog or, with `format="iceberg"`, in the catalog that `options` define.
        format: "delta", "iceberg", or a file format that Spark reads.
        options: Options for the file reader, deltalake or pyiceberg. Credentials among them are never stored.
        key: Columns of the lake that identify the entity.
        time: Column of the lake with the time at which a row is predicted. It may be the partition column.
        latest: Maximum number of events per row.
        delay: How long an event takes to arrive, in days.
        column: Name of the new column, for `data.features`.
        event_key: Key columns of the events. Defaults to `key`.
        event_time: Time column of the events. Defaults to `time`.
        fields: Columns of the events to include. Defaults to all except the key and nested columns.
        zone: Time zone of the dates and times that have none.

    Raises:
        ValueError: Unless exactly one of `path` and `table` is set.
    """

    path: Annotated[str, PATH] | None = None
    table: str | None = None
    format: str = "parquet"
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict, repr=False)
    key: str | tuple[str, ...]
    time: str
    latest: int = field(default=100, metadata=COUNT)
    delay: float = field(default=0.0, metadata=NON_NEGATIVE)
    column: str = "events"
    event_key: str | tuple[str, ...] = ()
    event_time: str = ""
    fields: tuple[str, ...] | None = None
    zone: str = ""

    def __post_init__(self) -> None:
        if (self.path is None) == (self.table is None):
            raise InvalidValueError("path or table must name the events. Set exactly one of them.")
        if self.format == "delta" and self.path is None:
            raise InvalidValueError('path is required with format = "delta". For a Spark table, remove format.')
        self.to_join()

    def to_join(self) -> EventJoin:
        """Return the options of the join."""
        return EventJoin(**{each.name: getattr(self, each.name) for each in fields(EventJoin)})


@dataclass(frozen=True)
class LakeConfig:
    """The `[lake]` section: the partitioned data that retraining reads.

    Args:
        partition: Column that orders the data into partitions, typically one per day.
        path: Folder with `partition=VALUE` subfolders, or the location of a Delta or Iceberg table.
        table: Table in the Spark catalog or, with `format="iceberg"`, in the catalog that `options` define.
        sql: Query that computes features and labels. `{lake}` stands for `path` or `table`, `:start` for `since`, and
            `:end` for the run's `as_of` value.
        format: "delta", "iceberg", or a file format that Spark reads.
        options: Options for the file reader, deltalake or pyiceberg. Credentials among them are never stored.
        type: Type of the partition values, which determines how they are compared.
        since: First partition to consider. Earlier ones are never read.
        label_delay: How long after a partition's value its labels are complete: in days for dates and timestamps, and
            in the partition column's unit for integers. A run ignores later partitions, and leaves a gap of this length
            between training and holdout partitions. Defaults to `data.valid_gap`.
        events: Tables of events to attach to the rows, after `sql`.

    Raises:
        ValueError: If `path`, `table`, `sql` and `format` do not describe exactly one source, or string partitions have
            a `label_delay`.
    """

    partition: str
    path: Annotated[str, PATH] | None = None
    table: str | None = None
    sql: str | None = field(default=None, repr=False)  # may contain a password
    format: str = "parquet"
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict, repr=False)
    type: PartitionType = "date"
    since: str | None = None
    label_delay: float = field(default=0.0, kw_only=True, metadata=NON_NEGATIVE)
    events: tuple[EventsConfig, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        if self.label_delay and self.type == "string":
            raise InvalidValueError(
                f"label_delay needs partition values that can be subtracted; got {self.label_delay:g} with the type "
                '"string". Set lake.type to "date", "timestamp" or "int".'
            )
        if self.path is not None and self.table is not None:
            raise InvalidValueError("path and lake.table cannot both be set. Remove one of them.")
        if self.path is None and self.table is None and self.sql is None:
            raise InvalidValueError("path is required unless lake.table or lake.sql is set.")
        if self.sql is not None and ("{lake}" in self.sql) != (self.path is not None or self.table is not None):
            raise InvalidValueError(
                "sql must contain {lake} if lake.path or lake.table is set, and must not otherwise. "
                "The placeholder stands for that source, as in SELECT * FROM {lake}."
            )
        is_unnamed = not (self.path or self.table)
        if (self.format == "delta" and self.path is None) or (self.format == "iceberg" and is_unnamed):
            raise InvalidValueError(
                f'path is required with lake.format = "{self.format}". For a Spark table, remove lake.format.'
            )

    @property
    def is_computed(self) -> bool:
        """Whether a query or a join computes the rows, so that files do not show which partitions have changed."""
        return self.sql is not None or bool(self.events)


@dataclass(frozen=True)
class TrainingWindowConfig:
    """The `[window]` section: which data each retraining run trains on.

    A partition here is the table's rows for one value of `lake.partition`, typically one day.

    Args:
        lookback: Under the holdout policy, the number of recent partitions to train on again in full.
        replay: Under the holdout policy, the fraction of the rows of all older partitions to train on again, to limit
            forgetting. Each run draws a different sample.
        first: Number of recent partitions that the first version trains on, or 0 for all. Later runs also ignore
            anything older.
        policy: "adaptive" tests the stored versions on each new partition and then trains on it. "holdout" reserves the
            latest partitions for evaluation. "auto" is adaptive, unless the task, another setting or the production
            version uses the holdout policy.
    """

    lookback: int = field(default=0, metadata=NATURAL)
    replay: float = field(default=0.1, metadata=FRACTION)
    first: int = field(default=0, metadata=NATURAL)
    policy: Literal["auto", "adaptive", "holdout"] = field(default="auto", kw_only=True)


@dataclass(frozen=True)
class DataCheckThresholds:
    """Warning and failure thresholds for one data quality check that runs before retraining.

    Args:
        warn: Values above this add a warning to the run record. None disables the warning.
        stop: Values above this stop the run before training. None never stops it.

    Raises:
        ValueError: If `stop` is below `warn`.
    """

    warn: float | None = None
    stop: float | None = None

    def __post_init__(self) -> None:
        if self.warn is not None and self.stop is not None and self.stop < self.warn:
            raise InvalidValueError(
                f"stop must not be below warn; got {self.stop:g} and {self.warn:g}. "
                "Raise the data check's stop threshold, or lower its warn threshold."
            )


@dataclass(frozen=True)
class DataQualityChecksConfig:
    """The `[checks]` section: data quality and drift checks on new table partitions, before retraining.

    New data is compared with the training data of the model version that is in production.

    Args:
        min_rows: Minimum total number of new rows. Fewer stop the run.
        rows: Limits on the factor by which a partition's row count differs from the median.
        duplicates: Limits on the fraction of rows that duplicate another row in their partition.
        nulls: Limits on the increase in a column's fraction of missing values.
        outside: Limits on the fraction of a column's values outside its expected range.
        unseen: Limits on the fraction of rows with an unseen category.
        drift: Limits on a feature's population stability index, applied if it is higher than in all recent runs.
        label_drift: Like `drift`, for the label.
        ranges: Expected (minimum, maximum) by column. Defaults to the range seen in training.
        quarantine: Whether to leave out partitions whose labels or features are clearly broken.
        accept: Partitions that are never quarantined.
        exclude: Partitions that are never trained or evaluated on.
        warn_on_expiry: Whether a run also reports versions that hold rows which have expired from the old end of the
            lake. Set it if the retention period applies to models too.
    """

    min_rows: int = field(default=1, metadata=COUNT)
    rows: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=3.0))
    duplicates: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.05))
    nulls: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.1))
    outside: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.01))
    unseen: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.05))
    drift: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.25))
    label_drift: DataCheckThresholds = field(default_factory=lambda: DataCheckThresholds(warn=0.25))
    ranges: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    quarantine: bool = field(default=True, kw_only=True)
    accept: tuple[int | str, ...] = field(default=(), kw_only=True)
    exclude: tuple[int | str, ...] = field(default=(), kw_only=True)
    warn_on_expiry: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class PromotionRulesConfig:
    """The `[evaluation]` section: the rules for promoting a retrained model version to production.

    Args:
        holdout: Under the holdout policy, the number of latest partitions to evaluate the new and production versions
            on. A later run trains on them. With 0, the held-out rows of the new partitions are used.
        holdout_fraction: Fraction of each partition's rows, chosen by hash, that is not trained on. If it is not set,
            up to 0.25 is held out where the comparison would otherwise have under 100 rows.
        metric: Metric to compare. Defaults to log loss for classification, mean squared error for regression and the
            pinball loss for quantiles.
        margin: How much worse the new version's metric may be.
        confidence: Required probability that the new version is within `margin` or better. If it is not set, the
            adaptive policy requires 0.05.
        slices: Columns whose values divide the evaluation rows into slices.
        floor: Worst acceptable metric on the holdout and on any slice, unless production is no better there.
        min_slice_rows: Slices with fewer rows are exempt from `floor`.
        forgetting: How much worse the metric may be on held-out rows of older partitions. None sets no limit.

    Raises:
        ValueError: If `holdout` and `holdout_fraction` are both 0.
    """

    holdout: int = field(default=1, metadata=NATURAL)
    holdout_fraction: float = field(default=0.05, metadata=FRACTION)
    metric: Metric | None = None
    margin: float = field(default=0.0, metadata=NON_NEGATIVE)
    confidence: float = field(default=0.5, metadata=OPEN_UNIT)
    slices: tuple[str, ...] = ()
    floor: float | None = None
    min_slice_rows: int = field(default=100, metadata=COUNT)
    forgetting: Annotated[float, NON_NEGATIVE["within"]] | None = None

    def __post_init__(self) -> None:
        if not self.holdout and not self.holdout_fraction:
            raise InvalidValueError(
                "holdout and evaluation.holdout_fraction must not both be 0, which leaves no rows to evaluate on."
            )


@dataclass(frozen=True)
class RegistryConfig:
    """The `[registry]` section: where model versions are stored.

    Args:
        path: Root folder, on a local disk, HDFS or an object store.
        name: Model name, used as the subfolder.
        keep: Number of recent versions to keep, in addition to the production version and its parent. If it is not
            set, the versions that `lake.label_delay` requires are kept too.
        optimizer_state: Whether to store the optimizer state and continue from it in the next run. With Adam this
            triples the size of a version.
        mlflow: MLflow tracking URI. If set, the production version is registered there with the alias "champion".
        keep_runs: Number of recent run records to keep. None keeps all of them.
    """

    path: Annotated[str, PATH]
    name: str
    keep: int = field(default=30, metadata=COUNT)
    optimizer_state: bool = False
    mlflow: str | None = field(default=None, repr=False)
    keep_runs: Annotated[int, COUNT["within"]] | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class MonitorConfig:
    """The `[monitor]` section: the stored predictions that monitoring reads, and how their labels are found.

    Args:
        path: Output of `score_partition`, or the server's request log: Parquet folders, or a Delta or Iceberg table.
        table: Table in the Spark catalog, instead of `path`.
        options: Options for the file reader, deltalake or pyiceberg. Credentials among them are never stored.
        key: Columns that identify a row within a partition, in both the predictions and the lake. Defaults to
            `data.key`.
        label_window: Number of later partitions of the lake that may hold a prediction's label. Defaults to those that
            cover the horizon for a forecaster, to 1 for a recommender, and otherwise to 0.
        tolerance: Relative worsening of the metric that never raises an alert.
        max_prediction_lag: Number of partitions that may follow the latest predictions without an alert. Defaults to
            the usual interval between predictions plus 2.
        max_retraining_lag: The same for the latest run that promoted a version. Defaults to a week, or the usual
            interval between runs if that is longer, plus 2.

    Raises:
        ValueError: Unless exactly one of `path` and `table` is set.
    """

    path: Annotated[str, PATH] | None = None
    table: str | None = None
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict, repr=False)
    key: tuple[str, ...] = ()
    label_window: Annotated[int, NATURAL["within"]] | None = None
    tolerance: float = field(default=0.05, metadata=NON_NEGATIVE)
    max_prediction_lag: Annotated[int, NATURAL["within"]] | None = field(default=None, kw_only=True)
    max_retraining_lag: Annotated[int, NATURAL["within"]] | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if (self.path is None) == (self.table is None):
            raise InvalidValueError("path or monitor.table must name the stored predictions. Set exactly one of them.")
