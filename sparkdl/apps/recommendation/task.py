"""The recommendation task: its catalog, examples, network, hyperparameters and outputs."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl import nn
from sparkdl._base.limits import MAX_LIST_LENGTH, MIN_CHECKED_BYTES, check_memory
from sparkdl._base.logs import inform
from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl._base.versions import create_dataframe
from sparkdl.apps.recommendation import defaults, histories, item_index
from sparkdl.apps.recommendation.catalog import Catalog, cast_ids, choose_id_type, open_ids
from sparkdl.apps.recommendation.ranking import LIST_METRICS, RankMetric, RankSpread
from sparkdl.apps.recommendation.recommender import LATER, Recommender
from sparkdl.apps.recommendation.spec import Interactions, check_count
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io.arrow import is_text
from sparkdl.tasks.groups import (
    Frame,
    GroupFunction,
    collect,
    concat_marked,
    count_rows,
    count_values,
    drop_nulls,
    get_schema,
    is_spark,
    map_groups,
    select_cast_exactly,
    select_columns,
)
from sparkdl.tasks.history import HistoryTask
from sparkdl.tasks.lifecycle import Network, Outcome
from sparkdl.tasks.network_task import BASELINE_PREFIX, Defaults
from sparkdl.tasks.time_columns import FORMATS, detect_time_format
from sparkdl.train import Metric
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

K = 10
CHECKED_EVENTS = 10_000
INCLUDED_SHARE = 0.9  # of the later events, above which a history that also has them was not cut
MAX_COLD_USERS = 50  # who may have only new items by chance
MAX_K = 1 << 31  # no list is longer, and sums with it do not overflow
ENTRY_BYTES = 8  # at least, for the id and the score of a listed item
VALID_USERS = 2000  # at most; their last events are lost to training, and each is scored against the whole catalog
VALID_SHARE = 0.25
MOSTLY_REPEATS = (
    "most events repeat an item of their user, but the model recommends only items that are new to a user. To predict "
    "repeats too, set interactions.repeats = true"
)
SIZES_SCHEMA = pa.schema([(name, pa.int64()) for name in ("users", "events", "rows")])


class Recommendation(HistoryTask[Interactions]):
    """Predicts the next item of a history. The state holds the sizes of the data, and the arrays hold the catalog."""

    name = "recommendation"
    network = "recommender"
    evaluation_unit = "users"
    section = "interactions"
    spec_type = Interactions
    flags = {name: name for name in ("user", "item", "time", "time_format", "rating", "min_rating")}  # noqa: RUF012
    searchable_keys = ("interactions.width", "interactions.window", "interactions.negatives")
    estimator = "NeuralNetworkRecommender"
    method = "recommend"
    score_options = request_params = {"k": K}  # noqa: RUF012
    result_column = "recommendations"
    baseline_name = "popularity"
    default_loss = nn.SampledSoftmax()
    primary_metric = RankMetric("ndcg", K)

    @cached_property
    def catalog(self) -> Catalog:
        """The items that the network knows."""
        return Catalog.from_arrays(self.arrays)

    @cached_property
    def _indexes(self) -> dict[bool, Recommender]:
        """The last indexed recommender for each value of `by_cosine`, which repeated calls and a server reuse."""
        return {}

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in ("catalog", "_indexes")}

    def map_users(self, data: Frame, function: GroupFunction, schema: pa.Schema, *extra: str) -> Frame:
        """Apply a group function to the events of whole users, in time order."""
        spec = self.source
        if nested := [
            field for field in get_schema(data) if field.name in spec.columns and pa.types.is_nested(field.type)
        ]:
            raise DataError(
                f"column {nested[0].name!r} must hold one value per event; got {nested[0].type}. Give each event a row."
            )
        columns = [name for name in (spec.time, spec.item, spec.rating, *extra) if name is not None]
        return map_groups(drop_nulls(data, spec.user), function, schema, group=spec.user, order=None, columns=columns)

    def fit_state(self, data: Frame, previous: Self | None) -> Self:
        spec = self.source
        if spec.approximate:
            item_index.import_faiss()  # fails before the training instead of after it
        # Training reads at most MAX_EVENTS of a user, so further positions would only be padding, and stay untrained.
        window = min(spec.window, histories.MAX_EVENTS)
        kind = choose_id_type(get_schema(data).field(spec.item).type, spec.item)
        if previous is not None:
            _check_same_network(spec, previous.source)
            kind = previous.catalog.ids.type
            window = previous._effective_spec.window
        spec = replace(spec, time_format=spec.time_format or _detect_time_format(data, spec))
        events = count_rows(drop_nulls(data, spec.user))
        if anonymous := count_rows(data) - events:
            inform(log, "skipping %s events without a value in column %r", f"{anonymous:,}", spec.user)
        pairs = self.map_users(data, partial(_list_distinct_items, spec, kind), pa.schema([("item", kind)]))
        counted = count_values(pairs, "item")
        counted = counted.set_column(0, "value", counted["value"].cast(kind))
        if not spec.repeats and spec.rating is None and 2 * pc.sum(counted["count"], min_count=0).as_py() < events:
            inform(log, MOSTLY_REPEATS)
        catalog = Catalog.from_counts(counted, None if previous is None else previous.catalog)
        count = partial(_count_examples, replace(spec, window=window), catalog)
        sizes = collect(self.map_users(data, count, SIZES_SCHEMA))
        state = {name: pc.sum(sizes[name], min_count=0).as_py() for name in sizes.column_names}
        if not state["events"]:
            raise DataError(
                f"A recommender learns from users with at least two {'events' if spec.repeats else 'different items'}; "
                f"no value of column {spec.user!r} has that many. Check that it identifies users and not events."
            )
        state |= {"items": len(catalog.ids), "checksum": catalog.compute_checksum(), "groups_negatives": True}
        if window != spec.window:
            state["window"] = window
        if spec.time_format != self.source.time_format:
            state["time_format"] = spec.time_format
        return type(self)(self.source, state, catalog.to_arrays())

    def with_basic_state(self) -> Self:
        if self.source.window > MAX_LIST_LENGTH:
            return self
        uncapped = {name: value for name, value in self.state.items() if name != "window"}
        return type(self)(self.source, uncapped, self.arrays)

    @property
    def _effective_spec(self) -> Interactions:
        """The user's settings, with the window that the network has and the detected format of the times."""
        learned = {name: self.state[name] for name in ("window", "time_format") if name in self.state}
        return replace(self.source, **learned)

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        return f"recommends from {self.state['items']:,} values of {self.source.item!r} to each {self.source.user!r}"

    def describe_sizes(self) -> str:
        return f"width {self.source.width:,} and window {self.source.window:,}"

    def count_parameters(self) -> int:
        net = self._build_layer()
        return sum(math.prod(p.shape) for p in net.declare_params((self._effective_spec.window + 1,)).values())

    def count_example_bytes(self, data: Frame) -> int:
        return int(np.dtype(np.int32).itemsize * self.state["rows"] * (self._effective_spec.window + 1))

    def describe_examples(self) -> DataSpec:
        return DataSpec(
            ("items",), "popularity_rank", task="regression", valid_column="valid", standardize_target=False
        )

    def make_training_examples(self, data: Frame) -> Frame:
        share = min(VALID_SHARE, VALID_USERS / self.state["users"])
        cut = partial(histories.cut_examples, self._effective_spec, self.catalog, share)
        return self.map_users(data, cut, histories.EXAMPLE_SCHEMA)

    def make_examples(self, data: Frame, spec: DataSpec) -> Frame:
        return self.make_training_examples(data)  # `evaluate` reads whole histories instead

    def build_network(self, data: DataInfo) -> nn.Layer:
        return self._build_layer()

    def _build_layer(self) -> nn.Layer:
        spec = self.source
        events_per_item = self.state["events"] / self.state["items"]
        return nn.NextItem(
            items=self.state["items"],
            width=spec.width,
            ordered=spec.time is not None,
            repeats=spec.repeats,
            negatives=spec.negatives,
            dropout=round(min(max(0.4 - 0.05 * math.log2(events_per_item / 16), 0.15), 0.4), 2),
            typical_length=round(self.state["events"] / self.state["rows"]),
        )

    def choose_metrics(self, loss: nn.Loss) -> tuple[Metric, ...]:
        own = (self.primary_metric, RankMetric("hit_rate", K))
        return (*own, RankMetric("ndcg", None), *(replace(metric, is_baseline=True) for metric in own))

    def create_gain_spread(self, loss: nn.Loss) -> RankSpread:
        return RankSpread(self.primary_metric)

    def choose_defaults(self, info: DataInfo, is_warm_start: bool, *, given: Training | None = None) -> Defaults:
        return defaults.choose_defaults(self.state, info, given)

    def name_rule(self) -> SettingSource:
        return defaults.SOURCE

    def list_grown_tables(self, previous: Self, *, columns: Collection[tuple[int, int]] = ()) -> set[tuple[int, int]]:
        old, new = (task.state["items"] + 1 for task in (previous, self))
        return {(old, new)} if new > old else set()

    def draw_examples(self, rng: np.random.Generator, model: nn.Model, data: DataInfo) -> tuple[Array, Array]:
        net = model.net
        assert isinstance(net, nn.NextItem)
        x, y = super().draw_examples(rng, model, data)
        length = max(net.typical_length or x.shape[1], 2)
        return rng.integers(1, net.items + 1, x.shape) * (np.arange(x.shape[1]) < length), y

    def create_recommender(
        self, net: Network, k: int = K, exclude_seen: bool | None = None, items: Any = None
    ) -> Recommender:
        """Check the options of a ranking. `items` holds the ids that may be listed, in any form of `open_ids`."""
        k = check_count("k, the length of a list,", k)
        exclude_seen = _choose_flag("exclude_seen", exclude_seen, not self.source.repeats)
        allowed = None
        if (items := open_ids(items, self.source.item)) is not None:
            ids = count_values(items, self.source.item)["value"].combine_chunks()
            allowed = np.setdiff1d(self.catalog.find(cast_ids(ids, self.catalog.ids.type, self.source.item)), [0])
        return Recommender(self._effective_spec, self.catalog, net, min(k, MAX_K), exclude_seen, allowed)

    def add_index(
        self, recommender: Recommender, approximate: bool | None = None, by_cosine: bool = False
    ) -> Recommender:
        """Return the recommender with an index, if approximate search is wanted and faster."""
        if not _choose_flag("approximate", approximate, self.source.approximate):
            return recommender
        item_index.import_faiss()  # also for a small catalog, so that a job does not start to fail when that grows
        if len(recommender.candidates) < item_index.MIN_ROWS or recommender.k > item_index.MAX_K:
            return recommender
        last = self._indexes.get(by_cosine)
        if last is None or not _has_same_table(last, recommender):
            last = replace(recommender, index=recommender.build_index(by_cosine))
        elif last.k < recommender.k and last.index is not None:
            last = replace(recommender, index=recommender.calibrate_index(last.index, by_cosine))
        self._indexes[by_cosine] = last
        return replace(recommender, index=last.index)

    def recommend(
        self, net: Network, data: Frame, users: Any = None, approximate: bool | None = None, **options: Any
    ) -> Frame:
        """List the best items of each user in `data`, or else in `users`."""
        recommender = self.add_index(self.create_recommender(net, **options), approximate)
        users = open_ids(users, self.source.user)
        selected = data if users is None else _select_users(data, users, self.source)
        _check_list_memory(recommender, selected, self.source.user)
        fields = [get_schema(selected).field(self.source.user), ("recommendations", recommender.list_type)]
        lists = self.map_users(selected, recommender.recommend, pa.schema(fields))
        self._require_known_item(data)
        return lists

    def _require_known_item(self, data: Frame) -> None:
        """Raise DataError if the events of many users have no item of the catalog, as when the ids have changed."""
        item = self.source.item
        events = drop_nulls(select_columns(data, [self.source.user, item]), item)
        sample = collect(events.limit(CHECKED_EVENTS) if is_spark(events) else events[:CHECKED_EVENTS])
        if not len(sample) or self._knows_any(sample[item]):
            return
        finding = (
            f"column {item!r} has ids such as {sample[item][0].as_py()!r}, and the training data had ids such as "
            f"{self.catalog.ids[0].as_py()!r}"
        )
        if len(sample[self.source.user].unique()) <= MAX_COLD_USERS:
            inform(log, "users without a known item get the most popular items: %s", finding)
        elif not self._knows_any(count_values(events, item)["value"]):
            raise DataError(
                f"The model must know some of the items; {finding}. Convert the ids, or fine-tune the model on the new "
                "items. For the most popular items, pass no events and name the users."
            )

    def _knows_any(self, ids: pa.ChunkedArray) -> bool:
        return bool(self.catalog.find(cast_ids(ids.combine_chunks(), self.catalog.ids.type, self.source.item)).any())

    def list_scoring_packages(self) -> tuple[str, ...]:
        return ("faiss-cpu",) if self.source.approximate else ()

    def describe_outcome(self) -> Outcome:
        spec = self.source
        return Outcome(self.result_keys, spec.item, 1, replace(spec, time=None).columns)

    def tabulate_outcomes(self, rows: Frame, partition: str) -> Frame:
        spec = self.source
        if spec.rating is None:
            return rows
        schema = get_schema(rows)
        keep = partial(_keep_liked, spec)
        return map_groups(drop_nulls(rows, spec.user), keep, schema, group=spec.user, order=None, columns=schema.names)

    def find_similar_items(self, net: Network, data: Any, k: int, approximate: bool | None = None) -> Frame:
        """List the nearest items of each item in `data`, or else in the catalog."""
        recommender = self.add_index(self.create_recommender(net, k), approximate, by_cosine=True)
        items = self._open_items(data)
        _check_list_memory(recommender, items, self.source.item)
        return self._map_items(items, recommender.find_similar, pa.field("similar", recommender.list_type))

    def embed_items(self, net: Network, data: Any) -> Frame:
        """Tabulate the embedding of each known item in `data`, or else in the catalog."""
        embedding = pa.field("embedding", pa.list_(pa.float32()))
        return self._map_items(self._open_items(data), self.create_recommender(net).embed_items, embedding)

    def _open_items(self, ids: Any) -> Frame:
        return pa.table({self.source.item: self.catalog.ids}) if ids is None else open_ids(ids, self.source.item)

    def _map_items(self, data: Frame, function: GroupFunction, result: pa.Field) -> Frame:
        item = self.source.item
        schema = pa.schema([(item, self.catalog.ids.type), result])
        return map_groups(data, function, schema, group=item, order=None, columns=())

    def evaluate_frame(self, net: Network, rows: Frame) -> dict[str, Any]:
        return self.evaluate(net, rows)

    def evaluate(self, net: Network, data: Frame, later: Frame | None = None, k: int = K) -> dict[str, Any]:
        """Measure the lists against the events of `later`, or else against each user's last event."""
        names = [prefix + name for prefix in ("", BASELINE_PREFIX) for name in LIST_METRICS]
        schema = pa.schema([(name, pa.float64()) for name in ("users", "overlap", *names)])
        add_up = partial(_add_up_metrics, self.add_index(self.create_recommender(net, k)), names)
        if later is not None and is_spark(later) != is_spark(data):
            raise ConfigError("data and later must both be Spark DataFrames, or neither. Convert one of them.")
        events = data if later is None else concat_marked(data, later, self.source.columns, LATER)
        marks = () if later is None else (LATER,)
        sums = collect(self.map_users(events, partial(add_up, True), schema, *marks))
        self._require_known_item(data)
        overlap = pc.sum(sums["overlap"]).as_py()
        if overlap and count_rows(later) < min(overlap / INCLUDED_SHARE, count_rows(data)):
            sums = collect(self.map_users(events, partial(add_up, False), schema, *marks))
        if not (users := pc.sum(sums["users"]).as_py()):
            raise DataError("There is no event to predict. Pass users with at least two items, or later events.")
        return {f"{name}_at_{k}": pc.sum(sums[name]).as_py() / users for name in names} | {"users": int(users)}

    def score_holdout(self, net: Network, history: Frame, holdout: Frame) -> Frame:
        events = concat_marked(history, holdout, self.source.columns, LATER)
        fields = [get_schema(events).field(self.source.user), ("total", pa.float64()), ("weight", pa.float64())]
        score = partial(_score_users, self.add_index(self.create_recommender(net)))
        return self.map_users(events, score, pa.schema(fields), LATER)


def _choose_flag(name: str, value: bool | None, default: bool) -> bool:
    if value not in (None, True, False):
        raise ConfigError(f"{name} must be True, False or None; got {value!r}.")
    return default if value is None else bool(value)


def _has_same_table(indexed: Recommender, other: Recommender) -> bool:
    """Return whether `other` can reuse the index of `indexed`, which needs the same weights and items."""
    are_unrestricted = indexed.allowed is None and other.allowed is None
    has_same_items = are_unrestricted or np.array_equal(indexed.candidates, other.candidates)
    return indexed.net.params is other.net.params and has_same_items


def _check_list_memory(recommender: Recommender, data: Frame, column: str) -> None:
    """Raise ConfigError if the lists for the distinct values in a column of a local table cannot fit in memory."""
    if is_spark(data):
        return
    size = ENTRY_BYTES * min(recommender.k, len(recommender.candidates))
    if size * len(data) >= MIN_CHECKED_BYTES:
        lists = len(data[column].unique())
        purpose = f"A result of {lists:,} lists with k = {recommender.k:,}"
        check_memory(size * lists, purpose, "Lower k, ask for fewer lists, or pass a Spark DataFrame.")


def _check_same_network(spec: Interactions, previous: Interactions) -> None:
    for name in ("width", "window"):
        if getattr(spec, name) != getattr(previous, name):
            raise ConfigError(
                f"interactions.{name} must be {getattr(previous, name)}, as in the model to fine-tune; got "
                f"{getattr(spec, name)}. Use that value, or train from scratch."
            )
    if (spec.time is None) != (previous.time is None):
        raise ConfigError(
            f"interactions.time selects the network, so it cannot change from {previous.time!r} to {spec.time!r} in "
            "fine-tuning. Train from scratch."
        )


def _detect_time_format(data: Frame, spec: Interactions) -> str | None:
    if spec.time is None or not is_text(get_schema(data).field(spec.time).type):
        return None
    found = detect_time_format(data, spec.time)
    return found if found in FORMATS else None


def _list_distinct_items(spec: Interactions, kind: pa.DataType, rows: pa.Table, starts: Array) -> pa.Table:
    """List each item once per user, so that no single user decides what is popular."""
    coded = histories.read_item_ids(rows, spec, kind).dictionary_encode()
    codes = coded.indices.to_numpy()
    owners = np.repeat(np.arange(len(starts) - 1), np.diff(starts))
    liked = np.flatnonzero(~histories.find_disliked(rows, spec))
    firsts = liked[np.unique(histories.pair_keys(owners, codes)[liked], return_index=True)[1]]
    return pa.table({"item": coded.dictionary.take(codes[firsts])})


def _keep_liked(spec: Interactions, rows: pa.Table, starts: Array) -> pa.Table:
    return rows.filter(~histories.find_disliked(rows, spec))


def _count_examples(spec: Interactions, catalog: Catalog, rows: pa.Table, starts: Array) -> pa.Table:
    """Count the users who have a target, their targets, and the training rows that those fill."""
    lengths = histories.read_histories(rows, starts, spec, catalog).keep_known().lengths
    targets = lengths.clip(1, histories.MAX_EVENTS) - 1
    return pa.table([[(targets > 0).sum()], [targets.sum()], [(-(-targets // spec.window)).sum()]], SIZES_SCHEMA.names)


def _find_overlap(spec: Interactions, rows: pa.Table) -> Array:
    """Return a mask of the events that occur both in the history and in the held-out rows. `rows` must be sorted."""
    if LATER not in rows.column_names or (spec.repeats and spec.time is None):
        return np.zeros(len(rows), bool)
    is_copy = np.arange(len(rows)) > 0
    for name in spec.columns:
        if name != spec.rating:
            is_copy[1:] &= pc.equal(rows[name][1:], rows[name][:-1]).fill_null(False).to_numpy()
    events = np.cumsum(~is_copy) - 1
    later = np.bincount(events, rows[LATER].to_numpy())
    return np.asarray(((later > 0) & (later < np.bincount(events)))[events])


def _add_up_metrics(
    recommender: Recommender, names: list[str], keeps_history: bool, rows: pa.Table, starts: Array
) -> pa.Table:
    """Sum the ranking metrics over users. With `keeps_history`, an event in both sets is history, not a target."""
    is_shared = _find_overlap(recommender.spec, rows)
    kept = ~is_shared
    if is_shared.any():
        kept |= rows[LATER].to_numpy() != keeps_history
        rows, starts = rows.filter(kept), np.searchsorted(np.flatnonzero(kept), starts)
    sums = dict.fromkeys(["users", *names], 0.0) | {"overlap": float((~kept).sum())}
    for users, values in recommender.measure(rows, starts):
        sums["users"] += len(users)
        for name in names:
            sums[name] += values[name].sum()
    return pa.Table.from_pylist([sums])


def _score_users(recommender: Recommender, rows: pa.Table, starts: Array) -> Iterator[pa.RecordBatch]:
    for users, values in recommender.measure(rows, starts):
        yield pa.record_batch([users, values["ndcg"], np.ones(len(users))], [recommender.spec.user, "total", "weight"])


def _select_users(events: Frame, users: Frame, spec: Interactions) -> Frame:
    """Keep the events of `users`, and add a row without an item for each of them."""
    if is_spark(events):
        return _convert_spark_users(users, events, spec.user).distinct().join(events, spec.user, "left")
    wanted = collect(users)
    if not len(events):  # whose columns may have any type
        return pa.table({name: pa.nulls(len(wanted)) for name in spec.columns} | {spec.user: wanted[spec.user]})
    wanted = _convert_users(wanted, events, spec.user)
    own = events.filter(pc.is_in(events[spec.user], wanted[spec.user].combine_chunks()))
    return pa.concat_tables([own, wanted], promote_options="default")


def _convert_users(users: pa.Table, events: Frame, column: str) -> pa.Table:
    """Convert user ids to their type in `events`, without loss."""
    with reraise_as(DataError, f"users must hold ids of the same type as column {column!r}", pa.ArrowException):
        return users.cast(pa.schema([(column, get_schema(events).field(column).type)]))


def _convert_spark_users(users: Frame, events: Frame, column: str) -> Frame:
    """Convert user ids to their type in the Spark DataFrame `events`, without loss."""
    if not is_spark(users):
        users = create_dataframe(events.sparkSession, _convert_users(users, events, column))
    kind = events.schema[column].dataType
    message = f"users must hold ids of the same type as column {column!r}, {kind.simpleString()}."
    return select_cast_exactly(users, column, kind, message)


RECOMMENDATION = Recommendation()
