"""Selecting the held-out rows of each lake partition in a DataFrame, by the partition's `Split`."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from sparkdl.config.retraining import LakeConfig
from sparkdl.data.spec import DataSpec
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.rows import PARTITION, RESOLUTION, add_partition_values
from sparkdl.lake.partitions.splits import Split, group_splits
from sparkdl.lake.sources.expressions import build_partition_filter, content_hash, hash_to_unit_interval
from sparkdl.read.spark.columns import match_columns, quote_column
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error

DRAW = "__draw"  # column with a uniform number in [0, 1), plus 1 for a row that is never held out
MIN_RECURRING = 0.1  # share of the distinct rows of two snapshots that both have
MAX_RELABELED = 0.1  # share of those rows whose label differs, relative to that of unrelated rows


def inherit_splits(
    trained: Manifest, changed: Collection[str], spec: DataSpec, columns: Collection[str]
) -> dict[str, Split]:
    """Return the splits of the partitions in the manifest `trained`, narrowed so that no learned row is held out.

    `changed` lists the partitions whose rows have changed since. `columns` are the next model's columns. They matter
    because rows with equal hashes are ordered by the model's columns, so other columns may reorder them.
    """
    has_other_columns = {*columns} != {*trained.columns}
    labels = {*spec.label_columns}
    splits = {}
    for value in trained.partition_values:
        split = trained.splits.get(value, Split())
        if split.is_key:
            splits[value] = split
        elif value in changed and not labels.isdisjoint(split.columns):
            splits[value] = Split()
        else:
            is_reordered = value in changed or (
                has_other_columns and not {*trained.columns} <= {*split.columns, *labels}
            )
            splits[value] = split._replace(skips_copies=split.skips_copies or is_reordered)
    return splits


def add_draws(
    df: DataFrame, lake: LakeConfig, spec: DataSpec, splits: Mapping[str, Split], *, is_read_once: bool = False
) -> DataFrame:
    """Add the columns `PARTITION` and `DRAW`, a pseudo-random number that is independent of row order and files.

    Duplicates, which have equal hashes, get separate draws by being numbered in the order of their labels. That needs a
    shuffle, so a Spark job first checks whether there are any duplicates. `is_read_once` skips that check.
    """
    df = add_partition_values(df, lake)
    absent = {name for split in splits.values() for name in split.columns} - {*df.columns}
    df = df.withColumns(dict.fromkeys(absent, F.lit(None).cast("string"))) if absent else df
    draw = F.lit(1.0)
    identity = F.lit(None).cast("long")
    skips_copies = F.lit(False)
    origin = F.col(PARTITION)
    groups = group_splits({value: split._replace(fraction=0.0) for value, split in splits.items()})
    for split, values in groups.items():
        is_own = build_partition_filter(lake.partition, values, lake.type)
        draw = F.when(is_own, hash_to_unit_interval(df, split.columns)).otherwise(draw)
        if not split.is_key:
            identity = F.when(is_own, content_hash(df, split.columns)).otherwise(identity)
        if split.skips_copies:
            skips_copies |= is_own
        if split.origin:
            origin = F.when(is_own, split.origin).otherwise(origin)
    df = add_partition_values(df.withColumn(PARTITION, origin).withColumn(DRAW, draw), lake)
    if all(split.is_key for split in groups) or not (is_read_once or _has_copies(df, identity)):
        return df.drop(*absent)
    copies = Window.partitionBy(PARTITION, identity)
    order = (content_hash(df, names) for names in (spec.label_columns, spec.required_columns))
    number = F.row_number().over(copies.orderBy(*order))
    draw = F.when(number == 1, F.col(DRAW)).otherwise(_to_unit_interval(F.col(DRAW), number))
    is_copy = identity.isNotNull() & (F.count("*").over(copies) > 1)
    draw = F.when(is_copy, draw + skips_copies.cast("double")).otherwise(F.col(DRAW))
    return df.withColumn(DRAW, draw).drop(*absent)


def are_snapshots(df: DataFrame, partition: str, features: Collection[str], labels: Collection[str]) -> bool:
    """Return whether many rows of the two partitions in `df` occur in both, with the same features and labels.

    Equal features alone do not indicate snapshots. A shop, for example, has the same features but a new label every
    day.
    """
    label = content_hash(df, labels)
    value = quote_column(partition)
    distinct = df.groupBy(content_hash(df, features)).agg(
        F.min(label).alias("label"),
        (F.min(value) != F.max(value)).alias("recurs"),
        (F.min(label) != F.max(label)).alias("differs"),
    )
    by_label = distinct.groupBy("label").agg(
        F.count("*").alias("rows"),
        F.count_if("recurs").alias("recurring"),
        F.count_if(F.col("recurs") & F.col("differs")).alias("relabeled"),
    )
    sums = by_label.agg(F.sum("rows"), F.sum(F.pow("rows", 2)), F.sum("recurring"), F.sum("relabeled"))
    ((rows, squares, recurring, relabeled),) = sums.collect()
    if not rows or recurring < MIN_RECURRING * rows:
        return False
    return bool(relabeled < MAX_RELABELED * recurring * (1 - squares / rows**2))


def build_holdout_filter(lake: LakeConfig, splits: Mapping[str, Split]) -> Column:
    """Build the condition that selects the held-out rows from a result of `add_draws`."""
    is_held_out = F.lit(False)
    for split, values in group_splits(splits).items():
        is_held_out |= build_partition_filter(lake.partition, values, lake.type) & (F.col(DRAW) < split.fraction)
    return is_held_out


def select_held_out_rows(
    rows: DataFrame, lake: LakeConfig, spec: DataSpec, trained: Manifest, value: str
) -> DataFrame | None:
    """Select the `rows` of the learned partition `value` that a version has not learned, or None if there are none."""
    if not trained.splits.get(value, Split()).fraction:
        return None
    rows = match_columns(rows, (*trained.columns, *trained.splits[value].columns))
    if not {*trained.splits[value].columns} <= {*rows.columns, PARTITION}:
        return None
    hashes = content_hash(rows, trained.columns).cast("decimal(38,0)")
    ((count, total),) = rows.agg(F.count("*"), F.sum(hashes)).collect()
    changed = [p.value for p in trained.partitions if not p.fingerprint.endswith(f":{count}:{total}")]
    splits = {value: inherit_splits(trained, changed, spec, trained.columns)[value]}
    held_out = add_draws(rows, lake, spec, splits).where(build_holdout_filter(lake, splits)).drop(DRAW, PARTITION)
    return held_out if count_up_to(held_out, 1) else None


def build_sample_filter(fraction: float, salt: str) -> Column:
    """Build the condition that selects a sample, which differs with `salt`, from a result of `add_draws`."""
    return _to_unit_interval(F.col(DRAW), F.lit(salt)) < fraction


def include_first_key(df: DataFrame) -> float | None:
    """Return the holdout fraction that selects only the key with the lowest `DRAW`, or None for a single key."""
    ((lowest, highest),) = df.agg(F.min(DRAW), F.max(DRAW)).collect()
    return None if lowest == highest else float(lowest) + 0.5 / RESOLUTION


def count_up_to(df: DataFrame, limit: int) -> int:
    """Count at most `limit` rows."""
    try:
        return df.limit(limit).count()
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e


def _has_copies(df: DataFrame, identity: Column) -> bool:
    counts = df.where(identity.isNotNull()).groupBy(PARTITION, identity).count()
    return bool(count_up_to(counts.where("count > 1"), 1))


def _to_unit_interval(*columns: Column) -> Column:
    return F.pmod(F.xxhash64(*columns), F.lit(RESOLUTION)) / RESOLUTION
