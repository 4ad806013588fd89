"""Reading and verification of the rows that a retraining run trains and evaluates on."""

from __future__ import annotations

import logging
import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import NumericType

from sparkdl._base.logs import inform
from sparkdl.config import Config
from sparkdl.data import DataInfo
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spark.snapshots import cache_rows
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.errors import ConfigError, ConflictError, DataError
from sparkdl.lake.partitions.appends import find_appended_partitions
from sparkdl.lake.partitions.holdout import (
    DRAW,
    add_draws,
    are_snapshots,
    build_holdout_filter,
    build_sample_filter,
    count_up_to,
    include_first_key,
    inherit_splits,
)
from sparkdl.lake.partitions.invalid_rows import Files, locate_invalid_row
from sparkdl.lake.partitions.manifest import Manifest, parse_row_count
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.partitions.splits import Split
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.partitions.window import TrainingWindow
from sparkdl.lake.run.policy import is_given
from sparkdl.lake.sources.base import guard_reads
from sparkdl.lake.sources.expressions import build_partition_filter, content_hash
from sparkdl.lake.sources.factory import open_source
from sparkdl.lake.sources.files import FileSource
from sparkdl.lake.sources.query import QuerySource
from sparkdl.lake.sources.snapshots import SnapshotSource
from sparkdl.lake.validation.checks import DataQualityReport, _check_holdout, run_data_quality_checks
from sparkdl.lake.validation.statistics import ColumnNamesByType, DataProfile, classify_columns, profile_rows
from sparkdl.lake.validation.summaries import Content
from sparkdl.read.spark.columns import match_columns, quote_column
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.spark.session import use_driver_python

log = logging.getLogger(__name__)

HELD_OUT_ROWS = 100  # that a comparison should have, for which a small lake holds out more than the default share
MAX_HOLDOUT_FRACTION = 0.25
SKETCH_ROWS = 8
SKETCH_RANGE = 1 << 40  # of the stored part of a row's hash

Reader = Callable[[Collection[str]], DataFrame]  # of the rows of some partitions


@dataclass(frozen=True)
class TrainingWindowData:
    """The lazy DataFrames that one retraining run reads. Each includes the table's partition column.

    `train`, `holdout` and `older` also have the column `_rows.PARTITION`.

    Attributes:
        fresh: All rows and columns of the new and changed partitions, for the data checks.
        train: Training rows.
        holdout: Evaluation rows.
        older: Held-out rows of older partitions, to measure forgetting, or None.
        unsampled: All rows of the training and holdout partitions, to verify row counts.
        splits: How the rows of each partition are held out.
    """

    fresh: DataFrame
    train: DataFrame
    holdout: DataFrame
    older: DataFrame | None
    unsampled: DataFrame
    splits: Mapping[str, Split]


class _Content(NamedTuple):
    rows: int
    fingerprint: str
    sketch: str


class LakeTable(AbstractContextManager["LakeTable"]):
    """Lists, reads and validates the partitions of a data lake with Spark, for a retraining run.

    Use it as a context manager, so that cached DataFrames are released on exit.
    """

    def __init__(self, config: Config, spark: SparkSession) -> None:
        if config.lake is None:
            raise ConfigError("Retraining requires a [lake] section that says where the data is.")
        self._config = config
        self._lake = config.lake
        self._task = config.resolve_task()
        spec = config.data.spec
        self._columns = tuple(dict.fromkeys((*spec.required_columns, *config.evaluation.slices, config.lake.partition)))
        for name in config.checks.ranges:
            if name not in self._columns:
                raise ConfigError(
                    f"checks.ranges must name one of the columns {', '.join(self._columns)}; got {name!r}."
                )
        use_driver_python(spark)
        self._source = open_source(spark, config.lake, self._columns, spec=spec)
        self._optional_columns: tuple[str, ...] = ()  # that only earlier versions need
        self._cleanup = ExitStack()
        self._hashed_columns = tuple(sorted({*spec.required_columns} - {config.lake.partition}))
        self._fingerprints = defaultdict[str, dict[tuple[str, str], str]](dict)  # by prefix, partition value and digest
        self._appends: dict[tuple[str, str, str], bool] = {}  # by partition value, digest and learned fingerprint
        self._last_read: tuple[Manifest, TrainingWindow] | None = None

    def list_partitions(self, until: str) -> Manifest:
        return replace(self._source.list_partitions(until), columns=self._hashed_columns)

    def hash_rewritten_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> dict[str, str]:
        self._remember_fingerprints(trained_manifest)
        learned = {p.value: p.digest for p in trained_manifest.partitions}
        rewritten = {p.value for p in manifest.partitions if learned.get(p.value, p.digest) != p.digest}
        now = self._try_hash_partition_contents(manifest, rewritten, trained_manifest.columns)
        grown = {
            p.value: p.fingerprint
            for p in trained_manifest.partitions
            if p.fingerprint and p.value in now and parse_row_count(now[p.value]) > parse_row_count(p.fingerprint)
            if not (manifest.has_all_files and manifest.has_all_files(p))
        }
        return now | self._select_appended_partitions(manifest, trained_manifest, grown)

    def reconcile_compacted_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> Manifest:
        if manifest.kind != trained_manifest.kind:  # a conversion is a rewrite of every partition
            trained_manifest = replace(trained_manifest, kind=manifest.kind, version=None)
        current = {p.value: p for p in manifest.partitions}
        rewritten = {*manifest.diff(trained_manifest).changed}
        prefix = _build_fingerprint_prefix(self._hashed_columns)
        before = {p.value: p.fingerprint for p in trained_manifest.partitions if p.fingerprint.startswith(prefix)}
        self._remember_fingerprints(trained_manifest)
        missing = {
            *trained_manifest.partition_values
        } & current.keys() - before.keys()  # manifest format 1 had no fingerprints
        if trained_manifest.version is not None:  # time travel, which works until the old files are vacuumed
            before |= self._try_hash_partition_contents(trained_manifest, missing & rewritten)
        after = self._try_hash_partition_contents(
            manifest, rewritten & before.keys()
        ) | self._try_hash_partition_contents(manifest, missing - rewritten)
        unchanged = {value for value in after if value not in rewritten or after[value] == before[value]}
        partitions = (
            current[p.value]._replace(
                rows=p.rows, fingerprint=after[p.value], sketch=p.sketch, is_outdated=p.is_outdated
            )
            if p.value in unchanged
            else p
            for p in trained_manifest.partitions
        )
        return replace(trained_manifest, partitions=tuple(partitions))

    def read_training_window(
        self, manifest: Manifest, window: TrainingWindow, *, info: DataInfo | None = None
    ) -> TrainingWindowData:
        """Read the selected table partitions and split their rows into training and holdout DataFrames.

        Rows are assigned by a hash of the `data.key` columns. Without a key, the hash covers the features, the
        partition and the row's index among its duplicates. No held-out row was learned by a version in
        `manifest.earlier`. The sample of older rows to train on again differs from run to run.
        """
        self._last_read = manifest, window
        if isinstance(self._source, FileSource):
            self._source.info = info and self._task.describe_input(info).info
        splits = manifest.splits or self._link_snapshots(self._choose_splits(manifest), manifest, window)
        needed = {name for split in splits.values() for name in split.columns}
        needed.update(*(trained.columns for trained in manifest.earlier))
        self._optional_columns = tuple(sorted(needed - {*self._columns, PARTITION}))
        fresh, read, read_with_draws = self._open_selected_partitions(manifest, window, splits)
        train = read_with_draws((*window.train, *window.replay))
        require_columns_exactly_once(self._columns, train.columns)
        self._check_unit_of_gap(train)

        def read_for_evaluation(values: Collection[str]) -> DataFrame:
            # A separate read of some of the same partitions could give other column types.
            if {*values} <= {*window.train, *window.replay}:
                return train.where(self._build_partition_filter(values))
            return _add_missing_columns(read_with_draws(values), train)

        holdout = read_for_evaluation(window.holdout)
        splits = manifest.splits or self._size_splits(splits, window, holdout)
        is_held_out = build_holdout_filter(self._lake, splits)
        holdout = holdout.where(~self._build_partition_filter(window.known) | is_held_out)
        older = read_for_evaluation(window.older).where(is_held_out).drop(DRAW) if window.older else None
        is_training_row = ~is_held_out
        if not window.is_adaptive:
            is_training_row &= self._build_partition_filter(window.train) | self._build_replay_sample_filter(manifest)
        return TrainingWindowData(
            _add_missing_columns(fresh, train.drop(DRAW, PARTITION)),
            train.where(is_training_row).drop(DRAW),
            holdout.drop(DRAW),
            older,
            read(sorted({*window.train, *window.holdout})),
            splits,
        )

    def verify_row_counts(self, manifest: Manifest, window: TrainingWindow, rows: TrainingWindowData) -> Manifest:
        sought = [int(text, 16) for p in manifest.partitions for text in p.sketch.split()]
        contents = self._hash_partitions(rows.unsampled, self._hashed_columns, sought)
        if isinstance(self._source, QuerySource):  # the rows are cached now, so later commits are no conflict
            self.verify_reads()
        counts = Counter({value: content.rows for value, content in contents.items()})
        values = {*window.train, *window.holdout}
        expected = {p.value: p.rows for p in manifest.partitions if p.value in values}
        if isinstance(self._source, FileSource):
            expected |= self._source.count_rows(manifest, values)
        for value in sorted(values | counts.keys()):
            if (listed := expected.get(value, 0)) not in (None, counts[value]):
                raise DataError(
                    f"Read {counts[value]:,} rows from partition {value}, but the lake's manifest lists {listed:,}. "
                    "The data changed during the run, or lake.sql is not deterministic. Nothing was published."
                )
        partitions = []
        for p in manifest.partitions:
            _, fingerprint, sketch = contents.get(p.value, _Content(0, "", ""))
            partitions.append(p._replace(fingerprint=fingerprint, sketch=sketch))
        return replace(manifest, partitions=tuple(partitions), splits=rows.splits)

    def check_data_quality(
        self, rows: TrainingWindowData, window: TrainingWindow, reference_statistics: Mapping[str, Any] | None
    ) -> DataQualityReport:
        task = self._task
        spec, ids = task.select_checked_columns(self._config.data.spec)
        kinds, contents = classify_columns(rows.fresh, spec, task.default_loss.target, has_tags=task.has_tags)
        if ids:  # only their nulls are counted
            numbers, categories, others = (tuple(name for name in names if name not in ids) for names in kinds)
            kinds = kinds._replace(numbers=numbers, categories=categories, others=(*others, *ids))
        checks = self._config.checks
        profile = self._profile_rows(rows.fresh, kinds, contents)
        report = run_data_quality_checks(
            profile, window.fresh, spec.label, checks, reference_statistics, spec.min_stored_rows
        )
        # The other holdout partitions were checked as training partitions, in this run or an earlier one.
        unchecked = [value for value in window.holdout if value not in window.known]
        if not unchecked:
            return report
        profile = self._profile_rows(rows.holdout.where(self._build_partition_filter(unchecked)), kinds, contents)
        return _check_holdout(report, profile, unchecked, spec.label, checks)

    def locate_invalid_row(self, error: InvalidRowsError) -> DataError:
        assert self._last_read is not None
        manifest, window = self._last_read
        values = [*dict.fromkeys((*window.fresh, *window.holdout, *window.train, *window.replay, *window.older))]
        every = self._read_partitions(manifest, values)

        def read(some: Sequence[str]) -> DataFrame:
            return _add_missing_columns(self._read_partitions(manifest, some), every)

        def open_files(value: str) -> Files | None:
            if not isinstance(self._source, FileSource | SnapshotSource):
                return None
            files, read_files = self._source.open_files(manifest, value)
            return files, lambda some: _add_missing_columns(match_columns(read_files(some), self._columns), every)

        return locate_invalid_row(error, values, read, open_files)

    def verify_reads(self, failure: str = "") -> None:
        """Raise ConflictError if another writer has changed the rows that were read. See `LakeSource`."""
        self._source.verify_reads(failure)

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()
        self._source.close()

    def _choose_splits(self, manifest: Manifest) -> dict[str, Split]:
        """Return the `Split` with the largest allowed holdout for each partition.

        The holdout of a partition that a version has already learned can only shrink.
        """
        spec = self._config.data.spec
        if not (self._config.evaluation.holdout_fraction or self._config.window.replay):
            return {}
        inherited: dict[str, Split] = {}
        for trained in manifest.earlier:
            changed = {*manifest.diff(replace(trained, kind=manifest.kind)).changed}
            now = self._try_hash_partition_contents(manifest, changed, trained.columns)
            changed -= {p.value for p in trained.partitions if now.get(p.value) == p.fingerprint}
            for value, split in inherit_splits(trained, changed, spec, self._hashed_columns).items():
                inherited[value] = split.intersect(inherited.get(value, split))
        features = (name for name in self._hashed_columns if name not in (*spec.label_columns, spec.weight))
        own = Split(spec.key or (*features, PARTITION), 1.0, is_key=bool(spec.key))
        splits = dict.fromkeys(manifest.partition_values, own)
        # A partition without held-out rows still needs draws for the replayed sample.
        splits |= {value: split if split.fraction else own._replace(fraction=0.0) for value, split in inherited.items()}
        return splits

    def _link_snapshots(self, splits: dict[str, Split], manifest: Manifest, window: TrainingWindow) -> dict[str, Split]:
        """Return `splits` with a common `Split.origin` for new partitions, if the partitions are table snapshots.

        Snapshots are detected until two learned partitions have held-out rows. Later runs inherit the result.
        """
        spec = self._config.data.spec
        if spec.key or not self._config.evaluation.holdout_fraction:
            return splits
        learned = {value for trained in manifest.earlier for value in trained.partition_values}
        if linked := [split for split in splits.values() if split.origin]:
            # New snapshots repeat learned rows, so they keep the learned rule whatever the configuration says now.
            narrowest = min(linked, key=attrgetter("fraction"))
            return {value: split if value in learned else narrowest for value, split in splits.items()}
        origin = ""
        latest = sorted({*window.train, *window.replay}, key=manifest.to_sort_key)[-2:]
        with_holdout = {value for value in learned if splits[value].fraction}
        if len(with_holdout) < len(latest) == 2:
            features = [name for name in splits[latest[-1]].columns if name != PARTITION]
            with suppress(DataError, *SPARK_ERRORS):  # reported when the rows are read for training
                rows = self._read_partitions(manifest, latest)
                if are_snapshots(rows, self._lake.partition, features, spec.label_columns):
                    origin = min(with_holdout, default=latest[0])
        return {value: split if value in learned else split._replace(origin=origin) for value, split in splits.items()}

    def _size_splits(self, splits: Mapping[str, Split], window: TrainingWindow, holdout: DataFrame) -> dict[str, Split]:
        """Narrow the splits to `evaluation.holdout_fraction`, or to what gives the comparison enough rows."""
        fraction = raised = self._config.evaluation.holdout_fraction
        if not fraction:
            return {}
        if window.known == window.holdout and not is_given(self._config, "evaluation.holdout_fraction"):
            usable = self._build_partition_filter([value for value in window.known if splits[value].fraction])
            candidates = holdout.where(usable & (F.col(DRAW) < 1))
            rows = count_up_to(candidates, math.ceil(HELD_OUT_ROWS / fraction))
            raised = min(math.ceil(100 * HELD_OUT_ROWS / max(rows, 1)) / 100, MAX_HOLDOUT_FRACTION)
            if self._config.data.spec.key and not count_up_to(candidates.where(F.col(DRAW) < raised), 1):
                raised = include_first_key(candidates) or raised
        sized = {}
        is_linked = any(split.origin for split in splits.values())
        for value, split in splits.items():
            # The rows of a key stay together, and so do the copies in snapshots.
            limit = raised if value in window.known or split.is_key or is_linked else fraction
            is_readable = {*split.columns} <= {*holdout.columns}
            sized[value] = split._replace(fraction=min(split.fraction, limit) if is_readable else 0.0)
        return sized

    def _check_unit_of_gap(self, rows: DataFrame) -> None:
        """Raise ConfigError if `data.valid_gap` is in a numeric column's unit, but would become a delay in days."""
        spec = self._config.data.spec
        if not spec.valid_gap or self._lake.type == "int" or "lake.label_delay" in self._config.given:
            return
        if any(field.name == spec.valid_time and isinstance(field.dataType, NumericType) for field in rows.schema):
            raise ConfigError(
                f"data.valid_gap = {spec.valid_gap:g} is in the unit of the numeric column {spec.valid_time!r}, so it "
                "cannot be converted to partitions. Set lake.label_delay in days."
            )

    def _open_selected_partitions(
        self, manifest: Manifest, window: TrainingWindow, splits: Mapping[str, Split]
    ) -> tuple[DataFrame, Reader, Reader]:
        """Open the table partitions that a retraining run uses, caching sources that are slow to read.

        Return a DataFrame of the new and changed partitions, and two functions from partition values to their rows.
        The second adds the columns of `add_draws`.
        """
        draw = partial(add_draws, lake=self._lake, spec=self._config.data.spec, splits=splits)
        is_text = isinstance(self._source, FileSource) and self._source.is_text
        if manifest.kind in ("files", "sql") and not is_text:  # query results are cached already
            read = partial(self._read_partitions, manifest)
            return self._read(manifest, window.fresh), read, lambda values: draw(read(values))
        complete = (*window.train, *window.holdout, *(window.replay if window.is_adaptive else ()))
        others = sorted({*complete, *window.replay, *window.older} - {*window.fresh})
        if is_text:  # one read, so that all partitions get the same inferred types
            df = self._read(manifest, [*window.fresh, *others])
            fresh = df.where(self._build_partition_filter(window.fresh))
            rest = df.where(self._build_partition_filter(others))
        else:
            fresh = self._read(manifest, window.fresh)
            rest = self._read_partitions(manifest, others)
        require_columns_exactly_once(self._columns, fresh.columns)
        rest = draw(self._select_columns(rest), is_read_once=True)
        is_held_out = F.col(DRAW) < self._config.evaluation.holdout_fraction
        sampled = self._build_replay_sample_filter(manifest) | (
            self._build_partition_filter(window.older) & is_held_out
        )
        fresh = self._cleanup.enter_context(cache_rows(fresh))
        rest = self._cleanup.enter_context(cache_rows(rest.where(self._build_partition_filter(complete) | sampled)))
        rows = draw(self._select_columns(fresh)).unionByName(rest)

        def select(values: Collection[str]) -> DataFrame:
            return rows.where(self._build_partition_filter(values))

        return fresh, select, select

    def _profile_rows(self, df: DataFrame, kinds: ColumnNamesByType, contents: Mapping[str, Content]) -> DataProfile:
        spec = self._config.data.spec
        label = spec.label if isinstance(spec.label, str) else None
        profile = profile_rows(df, self._lake.partition, kinds, spec.missing, label=label, contents=contents)
        profile.labels = {normalize_partition_value(v, self._lake.type): own for v, own in profile.labels.items()}
        counts = {normalize_partition_value(value, self._lake.type): count for value, count in profile.rows.items()}
        profile.rows = Counter(counts)
        return profile

    def _read(self, manifest: Manifest, values: Collection[str], columns: Collection[str] | None = None) -> DataFrame:
        df = self._source.read(manifest, values, columns=columns)
        return match_columns(df, (*self._columns, *self._optional_columns))

    def _read_partitions(self, manifest: Manifest, values: Collection[str]) -> DataFrame:
        return self._select_columns(self._read(manifest, values, (*self._columns, *self._optional_columns)))

    def _select_columns(self, df: DataFrame) -> DataFrame:
        names = (*self._columns, *self._optional_columns)
        return df.select(*(quote_column(name) for name in names if name in df.columns))

    def _hash_partitions(
        self, df: DataFrame, columns: Sequence[str], sought: Collection[int] = ()
    ) -> dict[str, _Content]:
        """Count and hash the rows of each partition. The hashes do not depend on row order or file layout.

        The sketch is the lowest row hash in each of a few buckets, and those of the `sought` ones that occur.
        """
        partition = F.trim(quote_column(self._lake.partition).cast("string"))
        hashed = df.select(partition.alias("partition"), content_hash(df, columns).alias("hash"))
        buckets = hashed.groupBy("partition", F.pmod("hash", F.lit(SKETCH_ROWS)))
        short = F.pmod("hash", F.lit(SKETCH_RANGE))
        found = F.collect_set(F.when(short.isin(*sought), short)) if sought else F.lit(None).cast("array<long>")
        try:
            sums = buckets.agg(F.count("*"), F.sum(F.col("hash").cast("decimal(38,0)")), F.min("hash"), found).collect()
        except SPARK_ERRORS as e:
            raise convert_ingest_error(e) from e
        by_partition = defaultdict[str, list[Any]](list)
        for value, _, *results in sums:
            by_partition[normalize_partition_value(str(value), self._lake.type)].append(results)
        contents = {}
        for value, parts in by_partition.items():
            counts, totals, lowest, kept = zip(*parts, strict=True)
            hashes = {row_hash % SKETCH_RANGE for row_hash in lowest}.union(*filter(None, kept))
            fingerprint = f"{_build_fingerprint_prefix(columns)}{sum(counts)}:{sum(map(int, totals))}"
            contents[value] = _Content(sum(counts), fingerprint, " ".join(f"{each:x}" for each in sorted(hashes)))
        return contents

    def _remember_fingerprints(self, manifest: Manifest) -> None:
        prefix = _build_fingerprint_prefix(manifest.columns or self._hashed_columns)
        hashed = (p for p in manifest.partitions if p.fingerprint.startswith(prefix))
        self._fingerprints[prefix] |= {(p.value, p.digest): p.fingerprint for p in hashed}

    def _try_hash_partition_contents(
        self, manifest: Manifest, values: Collection[str], columns: Sequence[str] = ()
    ) -> dict[str, str]:
        """Return the fingerprints of those partitions whose rows can be read, by default over the model's columns."""
        columns = columns or self._hashed_columns
        prefix = _build_fingerprint_prefix(columns)
        known = self._fingerprints[prefix]
        digests = {p.value: p.digest for p in manifest.partitions if p.value in values}
        if unknown := sorted(value for value, digest in digests.items() if (value, digest) not in known):
            names = (*columns, self._lake.partition)
            try:
                with guard_reads(self._source):
                    rows = match_columns(self._source.read(manifest, unknown, columns=names), names)
                    contents = self._hash_partitions(rows, columns)
            except ConflictError:
                raise
            except DataError as e:
                inform(log, "Comparing %d partitions by their files, as their rows cannot be read: %s", len(values), e)
            else:
                empty = _Content(0, f"{prefix}0:0", "")
                known |= {(value, digests[value]): contents.get(value, empty).fingerprint for value in unknown}
        return {value: known[value, digest] for value, digest in digests.items() if (value, digest) in known}

    def _select_appended_partitions(
        self, manifest: Manifest, trained: Manifest, grown: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the entries of `grown`, a map from partitions to learned fingerprints, that only gained rows."""
        states = {p.value: (p.value, p.digest, grown[p.value]) for p in manifest.partitions if p.value in grown}
        if unknown := {value: grown[value] for value, state in states.items() if state not in self._appends}:
            source = self._source
            read = partial(source.read_uncached if isinstance(source, QuerySource) else source.read, values=unknown)
            read_earlier = None if trained.version is None else partial(read, trained)
            columns = trained.columns or self._hashed_columns
            keys = self._config.data.spec.key
            with guard_reads(source):
                found = find_appended_partitions(read(manifest), read_earlier, self._lake, columns, keys, unknown)
            self._appends |= {states[value]: value in found for value in unknown}
        return {value: grown[value] for value, state in states.items() if self._appends[state]}

    def _build_partition_filter(self, values: Collection[str]) -> Column:
        return build_partition_filter(self._lake.partition, values, self._lake.type)

    def _build_replay_sample_filter(self, manifest: Manifest) -> Column:
        return build_sample_filter(self._config.window.replay, f"replay {manifest.until}")


def _build_fingerprint_prefix(columns: Sequence[str]) -> str:
    """Hash the column names, because fingerprints are comparable only over the same columns."""
    return f"{zlib.crc32(repr(list(columns)).encode()):08x}:"


def _add_missing_columns(df: DataFrame, reference: DataFrame) -> DataFrame:
    """Add a null column to `df` for each column that only the DataFrame `reference` has."""
    for field in reference.schema:
        if field.name not in df.columns:
            df = df.withColumn(field.name, F.lit(None).cast(field.dataType))
    return df
