"""Generated events with something to learn, in sizes for which no public data set is at hand."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

STYLES = 25
CELL_ITEMS = 40  # of one category and style
USER_CATEGORIES = 3
USER_STYLES = 2
STAY = 0.5  # the probability that an event has the category of the previous one
NOISE = 0.1  # the probability of any category, and of any style


def generate_events(users: int, length: int, items: int, seed: int = 0) -> pa.Table:
    """Return `length` events of each user, in the columns "user", "item" and "time".

    An item has a category and a style, and a user prefers a few of each. The popularity of the categories, and of the
    items within a category and style, follows a power law.
    """
    rng = np.random.default_rng(seed)
    categories = items // (STYLES * CELL_ITEMS)

    def draw_popular(count: int, exponent: float, size: int | tuple[int, int]) -> np.ndarray:
        weights = np.arange(1, count + 1) ** -exponent
        return rng.choice(count, size, p=weights / weights.sum())

    def draw_preferred(preferred: np.ndarray, count: int) -> np.ndarray:
        own = preferred[np.arange(users), rng.integers(preferred.shape[1], size=users)]
        return np.where(rng.random(users) < NOISE, rng.integers(count, size=users), own)

    user_categories = draw_popular(categories, 0.6, (users, USER_CATEGORIES))
    user_styles = rng.integers(STYLES, size=(users, USER_STYLES))
    ids = rng.permutation(items)
    events = np.empty((users, length), np.int64)
    category = user_categories[:, 0]
    for time in range(length):
        category = np.where(rng.random(users) < STAY, category, draw_preferred(user_categories, categories))
        cell = category * STYLES + draw_preferred(user_styles, STYLES)
        events[:, time] = ids[cell * CELL_ITEMS + draw_popular(CELL_ITEMS, 1.0, users)]
    columns = np.repeat(np.arange(users), length), events.ravel(), np.tile(np.arange(length), users)
    return pa.table(columns, ["user", "item", "time"])
