"""Recommendation for a chunk of users, on an executor or locally."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.recommendation.catalog import Catalog, cast_ids
from sparkdl.apps.recommendation.histories import MAX_EVENTS, Histories, read_histories
from sparkdl.apps.recommendation.item_index import ItemIndex, build_index
from sparkdl.apps.recommendation.ranking import Lists, measure_lists, merge_lists, select_first_k, select_top_k
from sparkdl.apps.recommendation.spec import Interactions
from sparkdl.nn import NextItem
from sparkdl.tasks.decoders import to_list_column
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.network_task import BASELINE_PREFIX

BATCH_USERS = 1024
LATER = "__sparkdl_later"  # marks the rows to predict
MIN_NORM = 1e-12
CALIBRATION_QUERIES = 512
CALIBRATION_LENGTHS = (1, 2, 4, 8)


@dataclass(frozen=True, eq=False)
class Recommender:
    """Ranks the catalog for users or items. The methods that take `rows` and `starts` are group functions.

    Attributes:
        spec: The columns of the events.
        catalog: The items of the network.
        net: The trained network.
        k: Length of the lists.
        exclude_seen: Whether a user's list omits the items of their history.
        allowed: The sorted numbers of the items that may be listed, or None for all.
        index: The approximate search index, built for either inner products or cosines. None means exact search.
    """

    spec: Interactions
    catalog: Catalog
    net: Network
    k: int = 10
    exclude_seen: bool = True
    allowed: Array | None = None
    index: ItemIndex | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @property
    def embeddings(self) -> Array:
        """The item embeddings (1 + items, width), by item number."""
        table: Array = self.net.model.layout.view_by_layer(self.net.params)["items"]["E"]
        return table

    @property
    def list_type(self) -> pa.DataType:
        """The Arrow type of a column of ranked lists."""
        return pa.list_(pa.struct([("item", self.catalog.ids.type), ("score", pa.float32())]))

    @cached_property
    def candidates(self) -> Array:
        """The sorted numbers of the items that may be listed."""
        return np.arange(1, len(self.catalog.ids) + 1) if self.allowed is None else self.allowed

    @cached_property
    def _candidate_embeddings(self) -> Array:
        return self.embeddings[1:] if self.allowed is None else self.embeddings[self.allowed]

    @cached_property
    def _candidate_directions(self) -> Array:
        return _normalize(self._candidate_embeddings)

    @cached_property
    def _popular(self) -> tuple[Array, Array]:
        """The candidates by popularity, and the logarithms of their smoothed shares of the training data."""
        items = self.catalog.by_popularity
        kept = slice(None) if self.allowed is None else np.isin(items, self.allowed)
        return items[kept], self.catalog.log_shares[kept]

    def encode(self, histories: Histories) -> Array:
        """Encode the users with at least one event, all of whose items are known, as (users, width)."""
        layer = self.net.model.net
        assert isinstance(layer, NextItem)
        recent = histories.keep_recent(self.spec.window if layer.ordered else MAX_EVENTS)
        params = self.net.model.layout.view_by_layer(self.net.params)
        return layer.encode(params, recent.items, recent.lengths[recent.lengths > 0])

    def search(self, queries: Array, owners: Array, excluded: Array, by_cosine: bool = False) -> Lists:
        """List the best candidates for queries (N, width), without the pairs of sorted `owners` and `excluded`."""
        pairs = self._locate_pairs(owners, excluded)
        if self.index is None and (device := self.net.model.find_device()) is not None:
            lists = Lists(*self._upload_table(by_cosine, device.name).select_top_k(queries, self.k, pairs))
        else:
            select = select_top_k if self.index is None else self.index.select_top_k
            lists = select(queries, self._get_table(by_cosine), self.k, pairs)
        return lists._replace(items=self.candidates[lists.items])

    def _upload_table(self, by_cosine: bool, device: str) -> Any:
        from sparkdl.device.ranking import DeviceCatalog

        uploaded = vars(self).setdefault("_uploaded", {})
        if (by_cosine, device) not in uploaded:
            uploaded[by_cosine, device] = DeviceCatalog(self._get_table(by_cosine), device)
        return uploaded[by_cosine, device]

    def _get_table(self, by_cosine: bool) -> Array:
        return self._candidate_directions if by_cosine else self._candidate_embeddings

    def _locate_pairs(self, owners: Array, items: Array) -> tuple[Array, Array]:
        """Convert (query, item number) pairs to (query, row in `candidates`). Drop items that are not candidates."""
        rows = np.searchsorted(self.candidates, items)
        is_candidate = np.searchsorted(self.candidates, items, "right") > rows
        return owners[is_candidate], rows[is_candidate]

    def build_index(self, by_cosine: bool) -> ItemIndex | None:
        """Build an approximate search index of the candidate items, or return None if its recall is too low."""
        return self.calibrate_index(build_index(self._get_table(by_cosine)), by_cosine)

    def calibrate_index(self, index: ItemIndex, by_cosine: bool) -> ItemIndex | None:
        """Choose the search effort of an index for lists of length `k`, or return None if its recall is too low.

        The queries are short, random histories, because real ones would make the index depend on the input.
        """
        rng = np.random.default_rng(0)
        lengths = (
            np.ones(CALIBRATION_QUERIES, int) if by_cosine else rng.choice(CALIBRATION_LENGTHS, CALIBRATION_QUERIES)
        )
        owners = np.repeat(np.arange(len(lengths)), lengths)
        shares = None if by_cosine else np.exp(self.catalog.log_shares)
        items = rng.choice(self.catalog.by_popularity, len(owners), p=shares)
        if by_cosine:
            queries = _normalize(self.embeddings[items])
        else:
            queries = self.encode(Histories(pa.nulls(len(lengths)), owners, items))
        return index.calibrate(queries, self._get_table(by_cosine), self.k, self._locate_pairs(owners, items))

    def rank(self, histories: Histories) -> Lists:
        """List the best items of each user. Those without a known item get the most popular."""
        known = histories.keep_known()
        active = np.flatnonzero(known.lengths)
        seen = self._find_excluded(histories.select(known.lengths[histories.owners] > 0))
        lists = self.search(self.encode(known), np.searchsorted(active, seen.owners), seen.items)
        popular = self.rank_by_popularity(histories.select(known.lengths[histories.owners] == 0))
        parts = [lists._replace(owners=active[lists.owners]), popular.take(known.lengths[popular.owners] == 0)]
        return merge_lists(parts, self.k)

    def rank_by_popularity(self, histories: Histories) -> Lists:
        """List the most popular items for each user."""
        return select_first_k(*self._popular, self.k, self._find_excluded(histories))

    def _find_excluded(self, histories: Histories) -> Histories:
        return histories.keep_seen() if self.exclude_seen else histories.keep_rejected()

    def to_column(self, lists: Lists, count: int) -> pa.Array:
        """Convert the lists of `count` owners to a column of `list_type`."""
        entries = [self.catalog.ids.take(lists.items - 1), pa.array(lists.scores.astype(np.float32))]
        offsets = np.searchsorted(lists.owners, np.arange(count + 1)).astype(np.int32)
        return pa.ListArray.from_arrays(offsets, pa.StructArray.from_arrays(entries, ["item", "score"]))

    def recommend(self, rows: pa.Table, starts: Array) -> Iterator[pa.RecordBatch]:
        """Yield each user and their list."""
        for batch in split_users(read_histories(rows, starts, self.spec, self.catalog)):
            lists = self.to_column(self.rank(batch), len(batch.users))
            yield pa.record_batch([batch.users, lists], [self.spec.user, "recommendations"])

    def find_similar(self, rows: pa.Table, starts: Array) -> pa.RecordBatch:
        """Return each item and its nearest other items by cosine similarity. An unknown item has none."""
        ids, numbers = self._read_items(rows, starts)
        known = np.flatnonzero(numbers)
        queries = _normalize(self.embeddings[numbers[known]])
        lists = self.search(queries, np.arange(len(known)), numbers[known], by_cosine=True)
        column = self.to_column(lists._replace(owners=known[lists.owners]), len(ids))
        return pa.record_batch([ids, column], [self.spec.item, "similar"])

    def embed_items(self, rows: pa.Table, starts: Array) -> pa.RecordBatch:
        """Return each known item and its embedding."""
        ids, numbers = self._read_items(rows, starts)
        vectors = to_list_column(self.embeddings[numbers[numbers > 0]].astype(np.float32))
        return pa.record_batch([ids.filter(numbers > 0), vectors], [self.spec.item, "embedding"])

    def _read_items(self, rows: pa.Table, starts: Array) -> tuple[pa.Array, Array]:
        ids = cast_ids(rows[0].take(starts[:-1]).combine_chunks(), self.catalog.ids.type, self.spec.item)
        return ids, self.catalog.find(ids)

    def measure(self, rows: pa.Table, starts: Array) -> Iterator[tuple[pa.Array, dict[str, Array]]]:
        """Yield users and their metrics, for the events marked `LATER` or else for each user's last event."""
        if LATER in rows.column_names:
            is_later = rows[LATER].to_numpy()
            past = read_histories(rows, starts, self.spec, self.catalog, ~is_later)
            future = read_histories(rows, starts, replace(self.spec, repeats=False), self.catalog, is_later)
        else:
            whole = read_histories(rows, starts, self.spec, self.catalog)
            past = whole.select(whole.ages > 0)
            future = whole.select((whole.ages == 0) & (past.lengths[whole.owners] > 0))
        future = future.keep_liked()
        users = np.flatnonzero(future.lengths)
        histories = zip(split_users(past.take_users(users)), split_users(future.take_users(users)), strict=True)
        for known, wanted in histories:
            baseline = measure_lists(self.rank_by_popularity(known), wanted, self.k)
            values = measure_lists(self.rank(known), wanted, self.k)
            values |= {BASELINE_PREFIX + name: value for name, value in baseline.items()}
            yield known.users, values


def split_users(histories: Histories) -> Iterator[Histories]:
    """Split the users into batches, which bound the memory of the encoder and of the lists."""
    count = len(histories.users)
    return (histories.take_users(np.arange(i, min(i + BATCH_USERS, count))) for i in range(0, count, BATCH_USERS))


def _normalize(vectors: Array) -> Array:
    return np.asarray(vectors / np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), MIN_NORM))
