"""The fitted encoder of an `Events` column, which turns stored histories into the input of `EventPooling`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import Input, join_histories, split_histories
from sparkdl._base.typing import Array
from sparkdl.columns.events.fields import Field
from sparkdl.columns.kinds.base import ColumnStats, Feature, State, TableColumn
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.vocabulary import Vocabulary
from sparkdl.data.shards.hashing import GOLDEN, mix64
from sparkdl.data.stats.quantiles import hide_rare_numbers

MAX_VALUES = 1000  # of a field that get an embedding
MIN_COUNT = 20  # sampled events of such a value
SCALING_EVENTS = 2000
MARGIN = 1.0  # in standard deviations, by which a number may exceed the training range, before rounding
MAX_DISTANCE = 1000.0  # in typical distances


class EventFields(Protocol):
    """The attributes of `Events` that describe a stored event."""

    length: int
    stored_width: int
    fields: tuple[str, ...]
    age_fields: tuple[str, ...]
    numbers: tuple[str, ...]
    categories: tuple[str, ...]
    matches: tuple[tuple[str, str], ...]

    def get_field(self, key: str) -> Field: ...


class Scaling(NamedTuple):
    """The scaling of one numeric event field: `asinh((x - center) / width)`, standardized and clipped.

    If `has_gaps` is true, the field has missing values and gets an indicator for them.
    """

    center: float = 0.0
    width: float = 1.0
    mean: float = 0.0
    std: float = 1.0
    low: float = 0.0
    high: float = 0.0
    has_gaps: bool = False

    @classmethod
    def fit(cls, sample: Array, min_count: int) -> Scaling:
        """Fit a scaling to a sample (M,): choose the center and width whose outputs correlate best with the ranks."""
        x = np.sort(sample[~np.isnan(sample)])
        has_gaps = len(x) < len(sample)
        x = hide_rare_numbers(x, min_count)
        if len(x) < min_count or x[0] == x[-1]:
            return cls(has_gaps=has_gaps)
        x = x[np.linspace(0, len(x) - 1, min(len(x), SCALING_EVENTS)).round().astype(int)]
        ranks = np.searchsorted(x, x) + np.searchsorted(x, x, "right")
        candidates = []
        for center in (np.median(x), x[0], np.clip(0, x[0], x[-1])):
            for width in np.quantile(np.abs(x[x != center] - center), (0.02, 0.2, 0.5, 0.9)):
                y = np.arcsinh((x - center) / width)
                # The bounds are rounded, because one row's events may repeat an extreme value.
                low, high = ((y[[0, -1]] - y.mean()) / y.std() + (-MARGIN, MARGIN)).round()
                fitted = map(float, (center, width, y.mean(), y.std(), low, high))
                candidates.append((np.corrcoef(y, ranks)[0, 1].round(3), cls(*fitted, has_gaps)))  # type: ignore
        return max(candidates)[1]

    def apply(self, x: Array) -> list[Array]:
        """Return the scaled values (M,), with 0 for missing ones. With `has_gaps`, also return their indicator (M,)."""
        with np.errstate(over="ignore"):
            z = ((np.arcsinh((x - self.center) / self.width) - self.mean) / self.std).clip(self.low, self.high)
        is_missing = np.isnan(x)
        z[is_missing] = 0
        return [z, is_missing] if self.has_gaps else [z]


@dataclass(frozen=True, eq=False)
class EventsFeatureEncoder(Feature):
    """Encodes each history as the bytes of a float32 matrix, whose rows are [distances, numbers, category indices].

    A distance is an event's age, or its difference from the predicted row in a matched field.

    Attributes:
        scalings: The scaling of each stored value other than the category codes.
        units: The typical size of each distance.
        vocabularies: The frequent codes of each category field. Their indices share one embedding table.
        mean_length: The mean number of events per training row, rounded.
    """

    scalings: tuple[Scaling, ...]
    units: tuple[float, ...]
    vocabularies: tuple[Vocabulary, ...]
    mean_length: int

    @classmethod
    def fit(cls, column: TableColumn, stats: ColumnStats) -> EventsFeatureEncoder:
        """Fit the encoder on a sample of stored events."""
        kind = cast(EventFields, column.kind)
        distances, numbers, codes = _split_fields(kind, stats.sample.reshape(-1, kind.stored_width))
        vocabularies = []
        for values, marks in zip(codes, numbers[len(numbers) - len(codes) :], strict=True):
            is_known = ~np.isnan(values)
            distinct, which, counts = np.unique(values[is_known].astype(int), return_inverse=True, return_counts=True)
            counts *= np.bincount(which, marks[is_known]) >= stats.min_stored_rows  # a row marks each value once
            order = np.argsort(-counts, kind="stable")
            table = pa.table({"value": distinct[order], "count": counts[order]})
            vocabularies.append(Vocabulary.fit(table, MIN_COUNT, MAX_VALUES))
        scalings = tuple(Scaling.fit(x, stats.min_stored_rows) for x in numbers)
        units = tuple(float(np.median(x[x > 0])) if (x > 0).any() else 1.0 for x in distances)
        return cls(column, scalings, units, tuple(vocabularies), round(float(stats.mean.sum())))

    @classmethod
    def restore(cls, column: TableColumn, state: State) -> EventsFeatureEncoder:
        """Rebuild the encoder from the output of `export_fitted_state`."""
        scalings = tuple(Scaling(**each) for each in state["scalings"])
        vocabularies = tuple(map(Vocabulary.from_json, state["vocabularies"]))
        return cls(column, scalings, tuple(state["units"]), vocabularies, state["mean_length"])

    def export_fitted_state(self) -> dict[str, Any]:
        return {
            "scalings": [each._asdict() for each in self.scalings],
            "units": list(self.units),
            "vocabularies": [each.to_json() for each in self.vocabularies],
            "mean_length": self.mean_length,
        }

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (1,), sparse=True)

    @property
    def layer_arguments(self) -> dict[str, Any]:
        """The arguments of the `EventPooling` layer that reads the encoded histories."""
        return {
            "numbers": sum(1 + each.has_gaps for each in self.scalings),
            "sizes": [each.size for each in self.vocabularies],
            "has_age": bool(self._kind.age_fields),
            "matches": len(self._kind.matches),
            "events": self.mean_length,
        }

    @property
    def mean_bytes(self) -> int:
        return 4 * self.mean_length * (self._kind.stored_width + len(self.units))

    def encode(self, stored: Array) -> Array:
        x, lengths = join_histories(stored, self._kind.stored_width)
        distances, numbers, codes = _split_fields(self._kind, x)
        # An unknown distance counts as far.
        columns = [np.fmin(each / unit, MAX_DISTANCE) for each, unit in zip(distances, self.units, strict=True)]
        for values, scaling in zip(numbers, self.scalings, strict=True):
            columns += scaling.apply(values)
        start = 0
        for values, vocabulary in zip(codes, self.vocabularies, strict=True):
            is_missing = np.isnan(values)
            hashes = mix64(np.where(is_missing, 0, values).astype(np.uint64) ^ GOLDEN)
            columns.append(start + vocabulary.encode(np.where(is_missing, np.uint64(0), hashes)))
            start += vocabulary.size
        return np.array(split_histories(np.stack(columns, axis=1, dtype=np.float32), lengths), object)[:, None]

    def find_hashed_category(self, text: str) -> list[str]:
        spellings = pa.array([text, text.lower(), text.upper()])
        known = zip(self._kind.categories, (each.values.to_numpy(False) for each in self.vocabularies), strict=True)
        return [key for key, codes in known if {*self._kind.get_field(key).read_codes(spellings)} & {*codes}]

    def shuffle_derived(self, x: Array, column: str, rng: np.random.Generator) -> None:
        kind = self._kind
        # An encoded event is [distances, numbers with their flags, category indices].
        starts = np.cumsum([len(self.units), *(1 + each.has_gaps for each in self.scalings)])
        for i in (i for i, (_, other) in enumerate(kind.matches) if other == column):
            number = len(kind.age_fields) + len(kind.numbers) + i
            own = [bool(kind.age_fields) + i, *range(starts[number], starts[number + 1])]
            events, lengths = join_histories(x[:, 0], starts[-1] + len(self.vocabularies))
            events = events.copy()
            events[:, own] = rng.permutation(events[:, own])
            x[:, 0] = np.array(split_histories(events, lengths), object)

    def describe(self) -> str:
        kind = self._kind
        matches = "".join(f", {field} compared with column {column!r}" for field, column in kind.matches)
        return f"up to {kind.length} latest events with the fields {', '.join(dict.fromkeys(kind.fields))}{matches}"

    def choose_baseline(self) -> object:
        return []

    def describe_onnx_input(self) -> dict[str, Any]:
        raise NotImplementedError('the kind "events" has no ONNX equivalent. Serve the model through MLflow.')

    @property
    def _kind(self) -> EventFields:
        return cast(EventFields, self.column.kind)


def list_event_encoders(preprocess: Any) -> list[EventsFeatureEncoder]:
    """Return the encoders of the events columns in a model's preprocessing."""
    return [each for each in getattr(preprocess, "features", ()) if isinstance(each, EventsFeatureEncoder)]


def _split_fields(kind: EventFields, x: Array) -> tuple[list[Array], list[Array], list[Array]]:
    """Return the distances, the numbers and the category codes (M,) of stored events x (M, stored_width)."""
    columns = list(np.ascontiguousarray(x.T))
    first_match = len(kind.age_fields) + len(kind.numbers)
    first_code = first_match + len(kind.matches)
    first_mark = first_code + len(kind.categories)
    matches = [
        (differences != 0).astype(x.dtype) if isinstance(kind.get_field(field).kind, Category) else differences
        for (field, _), differences in zip(kind.matches, columns[first_match:], strict=False)
    ]
    ages = columns[:1] if kind.age_fields else []
    numbers = [*columns[:first_match], *matches, *columns[first_mark:]]
    return [np.abs(each) for each in (*ages, *matches)], numbers, columns[first_code:first_mark]
