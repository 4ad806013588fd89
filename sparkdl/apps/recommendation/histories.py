"""The histories of a chunk of users, and the examples that are cut from them."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.apps.recommendation.catalog import Catalog, cast_ids, check_ids_exact
from sparkdl.apps.recommendation.spec import Interactions
from sparkdl.data.shards.hashing import hash_column, mix64
from sparkdl.errors import DataError
from sparkdl.ops.packed_histories import concat_ranges
from sparkdl.read.io.arrow import is_text
from sparkdl.tasks.decoders import to_list_column
from sparkdl.tasks.time_columns import convert_times, find_placeholders

log = logging.getLogger(__name__)

MAX_EVENTS = 5000  # of one user in training or in a set, so that a bot neither dominates the model nor slows a task
MAX_HELD_OUT = 4  # events of one validation user
EVENTS_PER_HELD_OUT = 8
DISLIKED = -(1 << 30)
DIGITS = r"^\d{1,18}$"
# A year and then zero-padded fields, as in ISO 8601, or a long number such as 20240131 or a Unix time.
SORTABLE_TIME = r"^(\d{4}[-/.W]+\d\d|\d{8,})(\D+\d\d+|:\d\d\.\d)*\D*$"
EXAMPLE_SCHEMA = pa.schema([("items", pa.list_(pa.int32())), ("popularity_rank", pa.float64()), ("valid", pa.bool_())])


@dataclass(frozen=True, eq=False)
class Histories:
    """The events of N users, concatenated in time order.

    Attributes:
        users: The user ids (N,).
        owners: The position (E,) in `users` of each event's user.
        items: The item numbers (E,). Items outside the catalog have distinct negative numbers, and `DISLIKED` is added
            to the number of an item with a low rating.
    """

    users: pa.Array
    owners: Array
    items: Array

    @cached_property
    def lengths(self) -> Array:
        """The number of events (N,) of each user."""
        return np.bincount(self.owners, minlength=len(self.users))

    @cached_property
    def ages(self) -> Array:
        """For each event, the number of later events of its user."""
        return np.asarray(np.cumsum(self.lengths)[self.owners] - 1 - np.arange(len(self.owners)))

    def select(self, events: Array) -> Histories:
        """Keep the events of a mask or of sorted positions. All users remain."""
        return replace(self, owners=self.owners[events], items=self.items[events])

    def take_users(self, users: Array) -> Histories:
        """Keep the users at the given positions."""
        lengths = self.lengths[users]
        events = concat_ranges(np.searchsorted(self.owners, users), lengths)
        return Histories(self.users.take(users), np.repeat(np.arange(len(users)), lengths), self.items[events])

    def keep_known(self) -> Histories:
        """Keep the events of items in the catalog."""
        return self.select(self.items > 0)

    def keep_liked(self) -> Histories:
        """Drop the events with a low rating."""
        return self.select(self.items > DISLIKED // 2)

    def keep_seen(self) -> Histories:
        """Keep the events of items in the catalog, whatever their rating."""
        return replace(self, items=np.where(self.items > DISLIKED // 2, self.items, self.items - DISLIKED)).keep_known()

    def keep_rejected(self) -> Histories:
        """Keep one event for each user and known item whose most recent rating is below `min_rating`."""
        is_disliked = self.items <= DISLIKED // 2
        if not is_disliked.any():
            return self.select(is_disliked)
        keys = pair_keys(self.owners, self.items - DISLIKED * is_disliked)
        last = len(keys) - 1 - np.unique(keys[::-1], return_index=True)[1]
        return self.select(np.sort(last[is_disliked[last]])).keep_seen()

    def keep_recent(self, count: int) -> Histories:
        """Keep each user's last events."""
        return self.select(self.ages < count)

    def drop_repeats(self) -> Histories:
        """Keep each user's first event with an item."""
        return self.select(np.sort(np.unique(pair_keys(self.owners, self.items), return_index=True)[1]))


def pair_keys(owners: Array, items: Array) -> Array:
    """Combine user positions and item numbers into one integer each."""
    return np.asarray((owners << 32) + items)


def read_item_ids(rows: pa.Table, spec: Interactions, kind: pa.DataType, allow_empty: bool = False) -> pa.Array:
    """Return the item ids of sorted events. With `allow_empty`, a row without an item is valid and needs no time."""
    ids = cast_ids(rows[spec.item].combine_chunks(), kind, spec.item)
    gaps = {} if allow_empty else {spec.item: ids.is_null()}
    if spec.time is not None:
        gaps[spec.time] = pc.and_(rows[spec.time].is_null(nan_is_null=True), ids.is_valid())
    for name, is_missing in gaps.items():
        if (at := pc.index(is_missing, True).as_py()) >= 0:
            raise DataError(
                f"column {name!r} must have a value in every event; got a null for {spec.user} "
                f"{rows[spec.user][at].as_py()!r}. Drop such rows."
            )
    return ids


def find_disliked(rows: pa.Table, spec: Interactions) -> Array:
    """Return whether each event has a rating below `spec.min_rating`."""
    if spec.rating is None:
        return np.zeros(len(rows), bool)
    try:
        return np.asarray(rows[spec.rating].cast(pa.float64(), safe=False).to_numpy() < spec.min_rating)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as e:
        raise DataError(f"column {spec.rating!r} must hold numbers: {e}. Convert it.") from None


def read_times(times: pa.Array, spec: Interactions) -> pa.Array:
    """Convert strings to times or integers. Other strings stay if their alphabetical order is their order in time."""
    if not is_text(times.type):
        return times
    if not pc.match_substring_regex(times, DIGITS).false_count:
        return times.cast(pa.int64())
    try:
        return convert_times(times, str(spec.time), spec.time_format or "")
    except DataError:
        has_twelve_hours = pc.match_substring_regex(times, r"(?i)[ap]\.?m").true_count
        if has_twelve_hours or pc.match_substring_regex(times, SORTABLE_TIME).false_count:
            raise
        return times


def _find_undated(times: pa.Array, owners: Array) -> Array:
    """Return the positions of the events with a placeholder time. A user without any real time keeps all events."""
    undated = find_placeholders(times)
    counts = np.bincount(owners)
    has_real_time = np.bincount(owners[undated], minlength=len(counts)) < counts
    return np.asarray(undated[has_real_time[owners[undated]]])


def read_histories(
    rows: pa.Table, starts: Array, spec: Interactions, catalog: Catalog, where: Array | None = None
) -> Histories:
    """Convert rows sorted by user and time to histories. Skip rows without an item or outside the mask `where`.

    Simultaneous events are ordered by a hash of the user and the item, since any natural order would be learned.
    """
    users = rows[spec.user].take(starts[:-1]).combine_chunks()
    check_ids_exact(users, spec.user)
    coded = read_item_ids(rows, spec, catalog.ids.type, allow_empty=True).dictionary_encode()
    is_event = coded.is_valid().to_numpy(zero_copy_only=False)
    events = np.flatnonzero(is_event if where is None else is_event & where)
    owners = np.searchsorted(starts, events, "right") - 1
    times = None
    if spec.time is not None and len(events):
        times = read_times(rows[spec.time].take(events).combine_chunks(), spec)
        if len(undated := _find_undated(times, owners)):
            inform(log, "skipping %d events with a placeholder such as 9999-12-31 in %r", len(undated), spec.time)
            kept = np.delete(np.arange(len(events)), undated)
            events, owners, times = events[kept], owners[kept], times.take(kept)
    is_later = np.diff(owners, prepend=-1) > 0
    if times is not None:
        if times.type != rows[spec.time].type:  # the rows are sorted by the text
            order = np.lexsort((times.cast(pa.int64()).to_numpy(), owners))
            events = events[order]
            times = times.take(order)
        is_later[1:] |= pc.not_equal(times[1:], times[:-1]).to_numpy(zero_copy_only=False)
    codes = coded.indices.take(events).to_numpy()
    is_disliked = find_disliked(rows, spec)[events]
    if not is_later.all():
        ties = hash_column(users)[owners] + mix64(hash_column(coded.dictionary))[codes]
        if spec.repeats:  # spreads out the copies of an item, which sorting has made adjacent
            at = np.arange(len(codes))
            ties += (at - np.maximum.accumulate(at * (is_later | (np.diff(codes, prepend=-1) != 0)))).astype(np.uint64)
        order = np.lexsort((mix64(ties), np.cumsum(is_later)))
        codes = codes[order]
        is_disliked = is_disliked[order]
    numbers = catalog.find(coded.dictionary)[codes]
    histories = Histories(users, owners, np.where(numbers > 0, numbers, -1 - codes) + DISLIKED * is_disliked)
    return histories if spec.repeats else histories.drop_repeats()


def cut_examples(spec: Interactions, catalog: Catalog, valid_share: float, rows: pa.Table, starts: Array) -> pa.Table:
    """Cut the histories into rows of up to `spec.window` targets, which follow one more item.

    In a share of the users, each of the last events is instead the target of one validation row. A row's label is the
    rank of its last item by popularity.
    """
    histories = read_histories(rows, starts, spec, catalog).keep_known().keep_recent(MAX_EVENTS)
    is_valid_user = (mix64(hash_column(histories.users)) < valid_share * 2.0**64) & (histories.lengths > 2)
    held_out = is_valid_user * np.clip(histories.lengths // EVENTS_PER_HELD_OUT, 1, MAX_HELD_OUT)
    ages = histories.ages - held_out[histories.owners]
    earlier = histories.lengths[histories.owners] - 1 - histories.ages
    ends = np.flatnonzero(((ages < 0) | (ages % spec.window == 0)) & (earlier > 0))
    width = spec.window + 1
    lengths = np.minimum(earlier[ends] + 1, width)
    x = np.zeros((len(ends), width), np.int32)
    x[np.arange(width) < lengths[:, None]] = histories.items[concat_ranges(ends + 1 - lengths, lengths)]
    ranks = catalog.popularity_ranks[histories.items[ends]]
    if not spec.repeats:
        ranks -= (catalog.popularity_ranks[x] < ranks[:, None]).sum(axis=1)
    return pa.table([to_list_column(x), ranks.astype(np.float64), ages[ends] < 0], schema=EXAMPLE_SCHEMA)
