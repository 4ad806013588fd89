"""Group functions over users who are encoded once and stored, as the Spark ML model keeps them."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.recommendation.histories import read_histories
from sparkdl.apps.recommendation.ranking import select_top_k
from sparkdl.apps.recommendation.recommender import Recommender, split_users
from sparkdl.tasks.decoders import to_list_column

USER_FIELDS = [("features", pa.list_(pa.float32())), ("seen", pa.list_(pa.int32()))]  # after "id"


def encode_users(recommender: Recommender, rows: pa.Table, starts: Array) -> Iterator[pa.RecordBatch]:
    """Yield the id, the encoding and the item numbers of each user with a known item."""
    known = read_histories(rows, starts, recommender.spec, recommender.catalog).keep_known()
    for batch in split_users(known.take_users(np.flatnonzero(known.lengths))):
        seen = batch.drop_repeats()
        items = pa.ListArray.from_arrays(np.append(0, np.cumsum(seen.lengths)).astype(np.int32), seen.items)
        features = to_list_column(recommender.encode(batch).astype(np.float32))
        yield pa.record_batch([batch.users, features, items], ["id", "features", "seen"])


def recommend_items(recommender: Recommender, rows: pa.Table, starts: Array) -> pa.Table:
    """Return each stored user's id and list of items."""
    lists = recommender.search(*_read_users(recommender, rows))
    return pa.table({"id": rows["id"], "recommendations": recommender.to_column(lists, len(rows))})


def recommend_users(recommender: Recommender, rows: pa.Table, starts: Array) -> pa.Table:
    """Return a row for each of the recommender's candidate items and each of its best k among these users."""
    features, users, seen = _read_users(recommender, rows)
    items = recommender.candidates
    pairs = np.flatnonzero(np.isin(seen, items))
    pairs = pairs[np.argsort(seen[pairs])]
    excluded = np.searchsorted(items, seen[pairs]), users[pairs]
    lists = select_top_k(recommender.embeddings[items], features, recommender.k, excluded)
    ids = recommender.catalog.ids.take(items[lists.owners] - 1)
    return pa.table({"item": ids, "id": rows["id"].take(lists.items), "rating": lists.scores.astype(np.float32)})


def _read_users(recommender: Recommender, rows: pa.Table) -> tuple[Array, Array, Array]:
    """Return the encodings (N, width), and the pairs of a user's position and an item number to exclude."""
    features = rows["features"].combine_chunks().flatten().to_numpy().reshape(len(rows), -1)
    seen = rows["seen"].combine_chunks()[: len(rows) * recommender.exclude_seen]
    users = np.repeat(np.arange(len(seen)), np.diff(seen.offsets))
    return features.astype(recommender.embeddings.dtype), users, seen.flatten().to_numpy()
