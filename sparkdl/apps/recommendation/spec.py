"""The description of a table of events. It corresponds to the `[interactions]` section of a configuration."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from numbers import Integral, Real

from sparkdl._base.limits import MAX_EMBEDDING_DIM, check_limit
from sparkdl.errors import ConfigError
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.time_columns import check_time_format


def check_count(name: str, value: object) -> int:
    """Return `value` as an int. Raise ConfigError unless it is a positive integer."""
    if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < 1:
        raise ConfigError(f"{name} must be a positive integer; got {value!r}.")
    return int(value)


@dataclass(frozen=True)
class Interactions(HistorySpec):
    """Names the columns of a table of events, such as purchases or views, from which `fit` trains a "recommender".

    Args:
        user: Column of user ids. Events without one are skipped.
        item: Column of item ids, which are strings or integers.
        time: Column that orders a user's events, such as a timestamp. Without it, a history is a set of items.
        rating: Column of ratings. An item with a rating below `min_rating` is seen, but not liked: nothing is learned
            from it, and it is not recommended again. An event without a rating counts as liked.
        min_rating: The lowest rating of a liked item. It is required with `rating`.
        time_format: "day-first", "month-first" or "year-first", if `time` holds such strings. By default it is
            detected.
        repeats: Whether to learn and recommend items that a user already has, as for groceries. By default only a
            user's first event with an item counts, and that item is not recommended again.
        width: Size of an item's embedding.
        window: Number of recent events from which the next one is predicted. Values above 5,000 mean 5,000.
        negatives: Number of items that the softmax compares an event with.
        approximate: Whether the model searches a large catalog with an index by default. This needs `faiss-cpu`.

    Raises:
        ConfigError: If the columns are not distinct, or a size is not a positive integer.

    Example:
        >>> Interactions("customer", "product", time="ordered_at").columns
        ('customer', 'product', 'ordered_at')
    """

    task_name = "recommendation"

    user: str = "user"
    item: str = "item"
    time: str | None = None
    _: KW_ONLY
    repeats: bool = False
    width: int = 64
    window: int = 50
    negatives: int = 512
    rating: str | None = None
    min_rating: float | None = None
    time_format: str | None = None
    approximate: bool = False

    def __post_init__(self) -> None:
        if not all(isinstance(name, str) and name for name in self.columns) or len({*self.columns}) < len(self.columns):
            raise ConfigError(
                f"interactions.user, item, time and rating must name different columns; got {self.columns}."
            )
        if self.user == "recommendations" or self.item in ("similar", "embedding"):
            raise ConfigError(f"The results have a column named like one of {self.columns[:2]}. Rename that column.")
        lowest: object = self.min_rating
        if (self.rating is None) != (lowest is None) or not isinstance(lowest, Real | None):
            raise ConfigError(
                f"interactions.rating and min_rating must be a column and a number, or both be omitted; got "
                f"{self.rating!r} and {self.min_rating!r}. For 1 to 5 stars, a usual min_rating is 4."
            )
        if self.min_rating is not None:
            object.__setattr__(self, "min_rating", float(self.min_rating))
        check_time_format(self.time_format)
        for name in ("repeats", "approximate"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(f"interactions.{name} must be true or false; got {getattr(self, name)!r}.")
        for name in ("width", "window", "negatives"):
            object.__setattr__(self, name, check_count(f"interactions.{name}", getattr(self, name)))
        check_limit("interactions.width", self.width, MAX_EMBEDDING_DIM)

    @property
    def group(self) -> str:
        return self.user

    @property
    def order(self) -> str | None:
        return self.time

    @property
    def identifiers(self) -> tuple[str, ...]:
        return self.user, self.item

    @property
    def goal(self) -> object:
        goal = self.user, self.item
        return goal if self.rating is None else (*goal, self.rating, self.min_rating)

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.user, self.item, *(name for name in (self.time, self.rating) if name is not None))
