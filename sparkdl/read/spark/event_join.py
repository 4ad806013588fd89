"""The point-in-time join of events to rows on Spark, as one lazy query.

Besides that query, small jobs read the times if they are strings or numbers, to find their offsets or their units.

A join on the key would pair each row with all events of its key. Instead, the events of a key are sorted and cut into
blocks of `latest`, and each block is prefixed with its predecessor. Rows and blocks are then sorted together, and a row
takes the last block that starts before its time. That block and its predecessor contain the row's history. A task thus
holds O(`latest`) events besides Spark's sorts, which spill to disk.
"""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.read.event_join import plan
from sparkdl.read.event_join.plan import DAY, HOUR, EventJoin
from sparkdl.read.io.arrow import is_text
from sparkdl.read.spark.columns import EPOCH, match_columns, quote_column, to_arrow_field

ROW_COLUMN = "row{}"
SAMPLED_KEYS = 1000


def join_on_spark(join: EventJoin, rows: DataFrame, events: DataFrame, *, checks_keys: bool = False) -> DataFrame:
    """Return `rows` with the column of histories. With `checks_keys`, first make sure that some key matches."""
    if rows.isStreaming or events.isStreaming:
        raise DataError("Events are attached to batch DataFrames; got a streaming one. Attach them in foreachBatch.")
    join.require_new_column(rows.columns)
    names = rows.columns
    require_columns_exactly_once(names, names)
    pairs = zip(join.key, join.event_key, strict=True)
    collations = [_find_collation(rows, name) or _find_collation(events, other) for name, other in pairs]
    rows, row_types = _match(rows, [*join.key, join.time])
    events, event_types = _match(events, [*join.event_key, join.event_time, *(join.fields or ())], join.fields is None)
    fields = join.select_fields(event_types)
    events, event_types = _match(events, [*join.event_key, join.event_time, *fields])
    clock, delay = join.choose_clock(row_types, event_types)
    forms = join.choose_key_forms(row_types, event_types)
    kinds = row_types[join.time], event_types[join.event_time]
    keys = [f"key{i}" for i in range(len(forms))]
    row_keys = _select_keys(join.key, row_types, forms, collations)
    event_keys = _select_keys(join.event_key, event_types, forms, collations)
    if checks_keys:
        _check_keys(join, rows.select(*row_keys).dropna(), events.select(*event_keys).dropna())
    if clock == "time":
        has_zone = any(getattr(kind, "tz", None) for kind in kinds)
        field_types = {name: event_types[name] for name in fields}
        written = {"rows": (rows, {join.time: kinds[0]}), "events": (events, {join.event_time: kinds[1]})}
        is_local = not (has_zone or join.zone) and join.compares_local_clocks(
            lambda table, pattern: _holds(*written[table], pattern), field_types
        )
        row_time, event_time = (
            _drop_offsets(name, kind, is_local) for name, kind in zip((join.time, join.event_time), kinds, strict=True)
        )
        zone = F.current_timezone() if has_zone and not join.zone else F.lit(join.zone or "UTC")
        now, _, _ = _read_times(join.time, row_time, kinds[0], zone)
        time, stamp, lag = _read_times(join.event_time, event_time, kinds[1], zone)
        may_be_local = (has_zone or join.zone) and not getattr(kinds[1], "tz", None)
        if may_be_local and (plan.list_zoned(field_types) or _holds(events, field_types, plan.ANY_OFFSET)):
            stamp = F.timestamp_micros(time)  # the model compares the fields with this time plus the age
        if not pa.types.is_date(kinds[1]):
            is_midnight, is_hour = (_is_round(time, zone, unit) for unit in (DAY, HOUR))
            earlier = Window.partitionBy(*event_keys).orderBy(time).rangeBetween(Window.unboundedPreceding, -1)
            votes = F.sum(F.when(is_midnight, -1).when(is_hour, 2)).over(earlier)  # see `local._find_dates`
            lag = F.when(is_midnight & (F.coalesce(votes, F.lit(0)) <= 0), DAY - 1).otherwise(lag)
    else:
        stamp, lag, is_local = quote_column(join.event_time), F.lit(0), False
        now, time = _read_numbers(quote_column(join.time), clock), _read_numbers(stamp, clock)
        join.check_units(*(df.agg(F.min(each), F.max(each)).collect()[0] for df, each in ((rows, now), (events, time))))

    members = {f"field{i}": name for i, name in enumerate(fields)}
    events = events.select(
        *event_keys,
        (time + lag).alias("known"),
        time.alias("time"),
        stamp.alias("stamp"),
        *(_drop_offsets(name, event_types[name], is_local).alias(alias) for alias, name in members.items()),
    )
    rows = rows.select(
        *(quote_column(name).alias(ROW_COLUMN.format(i)) for i, name in enumerate(rows.columns[: len(names)])),
        *row_keys,
        (now - delay).alias("known"),
        now.alias("now"),
    )
    # A row has no block number, so it precedes the blocks that start at its cutoff.
    preceding = Window.partitionBy(*keys).orderBy("known", "block").rowsBetween(Window.unboundedPreceding, 0)
    merged = rows.unionByName(_build_blocks(events, keys, list(members), join.latest), allowMissingColumns=True)
    merged = merged.withColumn("near", F.last("near", ignorenulls=True).over(preceding)).where(F.col("block").isNull())
    merged = merged.withColumn("near", F.filter("near", lambda event: event["known"] < F.col("known")))

    def finish(event: Column) -> Column:
        age = (F.col("now") - event["time"]) / (DAY if clock == "time" else 1)
        values = (event[alias].alias(name) for alias, name in members.items())
        return F.struct(event["stamp"].alias(join.event_time), age.alias(join.name_age(fields)), *values)

    count = min(join.latest, 2**30)
    history = F.transform(F.slice("near", F.greatest(F.size("near") - count + 1, F.lit(1)), F.lit(count)), finish)
    own = (F.col(ROW_COLUMN.format(i)).alias(name) for i, name in enumerate(names))
    return merged.select(*own, F.coalesce(history, F.array()).alias(join.column))


def _build_blocks(events: DataFrame, keys: Sequence[str], fields: Sequence[str], size: int) -> DataFrame:
    """Group each key's events, sorted by time, into blocks of `size`.

    Each result row has the key, the block's number and its first time. Its column "near" lists the events of the
    previous block and of this one.
    """
    by_key = Window.partitionBy(*keys)
    for name in (*keys, "known"):
        events = events.where(F.col(name).isNotNull())
    order = [F.asc_nulls_last(name) for name in ("known", *fields)]
    events = events.withColumn("number", F.row_number().over(by_key.orderBy(*order)) - 1)
    collected = F.sort_array(F.collect_list(F.struct("number", "known", "time", "stamp", *fields)))
    grouped = events.groupBy(*keys, F.floor(F.col("number") / size).alias("block"))
    blocks = grouped.agg(F.min("known").alias("known"), collected.alias("own"))
    previous = F.coalesce(F.lag("own").over(by_key.orderBy("block")), F.array())
    return blocks.select(*keys, "block", "known", F.concat(previous, "own").alias("near"))


def _match(df: DataFrame, names: Sequence[str], reads_all: bool = False) -> tuple[DataFrame, dict[str, pa.DataType]]:
    """Rename the columns of `df` to their spelling in `names`.

    Return the DataFrame and the Arrow types of the named columns, or of all columns if `reads_all` is true.
    """
    df = match_columns(df, names)
    names = [*names, *(name for name in df.columns if reads_all and name not in names)]
    require_columns_exactly_once(names, df.columns)
    return df, {name: to_arrow_field(df.schema[name], "UTC").type for name in names}


def _read_numbers(values: Column, clock: str) -> Column:
    return values.cast("long") if clock == "int64" else F.nanvl(values.cast("double"), F.lit(None))


def _read_times(name: str, values: Column, kind: pa.DataType, zone: Column) -> tuple[Column, Column, Column]:
    """Build Spark columns with a time's microseconds in UTC, its timestamp, and its uncertainty in microseconds.

    The uncertainty is how much later the true time may be, such as almost a day for a date.
    """

    def count_micros(local: Column) -> Column:
        return _count_micros(F.convert_timezone(zone, F.lit("UTC"), local))

    if getattr(kind, "tz", None):
        return F.unix_micros(values), values, F.lit(0)
    if not is_text(kind):
        local = values.cast("timestamp_ntz")
        return count_micros(local), local, F.lit((DAY - 1) * pa.types.is_date(kind))
    texts = F.when(~F.trim(values).isin(*plan.NO_TIME), F.trim(values))
    parsed = F.when(texts.rlike(plan.ISO_TIME), texts.try_cast("timestamp_ntz"))
    error = F.raise_error(F.concat(F.lit(plan.BAD_TIME.format(name)), texts))
    local = F.coalesce(parsed, F.when(texts.isNotNull(), error))
    # The seconds are optional before an offset, but not for Spark.
    instants = F.regexp_replace(texts, r"^(.{11}\d\d:\d\d)(?!:)", "$1:00").try_cast("timestamp")
    instants = F.when(texts.rlike(plan.UTC_OFFSET), F.unix_micros(instants))
    utc = F.expr(EPOCH) + F.expr("INTERVAL '0.000001' SECOND") * instants
    shown = F.convert_timezone(F.lit("UTC"), zone, utc)
    lag = F.when(texts.rlike(plan.ISO_DATE), DAY - 1).otherwise(0)
    return F.coalesce(instants, count_micros(local)), F.coalesce(shown, local), lag


def _count_micros(local: Column) -> Column:
    # Spark's functions on timestamps would apply the session's time zone.
    return ((local - F.expr(EPOCH)).cast("decimal(18,6)") * 1_000_000).cast("long")


def _holds(df: DataFrame, types: plan.Types, pattern: str) -> bool:
    """Return whether a string in one of the columns `types` matches a pattern."""
    matches = [quote_column(name).rlike(pattern) for name, kind in types.items() if is_text(kind)]
    return bool(matches) and not df.where(F.array_contains(F.array(*matches), True)).isEmpty()


def _drop_offsets(name: str, kind: pa.DataType, is_local: bool) -> Column:
    values = quote_column(name)
    return F.regexp_replace(values, plan.ANY_OFFSET, "$1") if is_local and is_text(kind) else values


def _is_round(micros: Column, zone: Column, unit: int) -> Column:
    """Return whether a time is a multiple of `unit` microseconds, in `zone` or in UTC."""
    local = F.convert_timezone(F.lit("UTC"), zone, F.expr(EPOCH) + F.expr("INTERVAL '0.000001' SECOND") * micros)
    return (micros % unit == 0) | (_count_micros(local) % unit == 0)


def _find_collation(df: DataFrame, name: str) -> str:
    """Return the collation of a column of strings, or "" for the default."""
    kinds = (field.dataType.simpleString() for field in df.schema if field.name.lower() == name.lower())
    return next(kinds, "").partition("string collate ")[2]


def _check_keys(join: EventJoin, rows: DataFrame, events: DataFrame) -> None:
    """Raise DataError if the rows have many keys, and none of them is the key of an event."""
    first = rows.limit(SAMPLED_KEYS).distinct()
    # The first rows usually find a match in the first events, without a shuffle.
    if all(events.join(each, rows.columns, "semi").isEmpty() for each in (F.broadcast(first), rows)):
        examples, event = rows.distinct().take(plan.MIN_UNMATCHED_KEYS), events.first()
        if event and len(examples) == plan.MIN_UNMATCHED_KEYS:
            join.refuse_unmatched_keys([*examples[0]], [*event])


def _select_keys(
    names: Sequence[str], types: plan.Types, forms: Sequence[str], collations: Sequence[str]
) -> list[Column]:
    """Build the columns key0, key1, ... in which equal keys have equal values, and missing ones are null."""
    keys = []
    for i, (name, form, collation) in enumerate(zip(names, forms, collations, strict=True)):
        values = quote_column(name)
        key = values if form == "same" else values.cast("string")
        if pa.types.is_floating(types[name]):  # pandas stores integers with nulls as floats
            whole = values.try_cast("long")
            key = F.when(whole == values, whole.cast("string")).when(~F.isnan(values), key)
        key = F.regexp_replace(key, plan.WHOLE_NUMBER, "$1") if form == "number" else key
        key = F.when(F.trim(values) != "", key) if is_text(types[name]) else key
        keys.append((F.collate(key, collation) if collation else key).alias(f"key{i}"))
    return keys
