"""The result of guessing the kinds of the feature columns."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from sparkdl.columns.column_types import kind_from_json, kind_to_json
from sparkdl.columns.kinds.base import Kind
from sparkdl.data import Number
from sparkdl.data.spec import DataSpec


@dataclass(frozen=True)
class Columns:
    """What was decided about the features, beyond the user's `DataSpec`.

    A search's journal stores it. Checkpoints and models store the spec that `complete` returns.

    Attributes:
        kinds: The kinds that neither the user nor a column's type has given.
        ambiguous: The features to add to `DataSpec.ambiguous`.
        lenient: The features to add to `DataSpec.lenient`.
        is_table: Whether features that are all numbers form a table, and not one array.
    """

    kinds: Mapping[str, Kind]
    ambiguous: tuple[str, ...] = ()
    lenient: tuple[str, ...] = ()
    is_table: bool = False

    def complete(self, spec: DataSpec) -> DataSpec:
        """Return the spec with these decisions."""
        options: dict[str, Any] = {"numbers": Number(), "standardize": None} if self.is_table else {}
        for key in ("ambiguous", "lenient"):
            if added := getattr(self, key):
                options[key] = tuple(name for name in spec.features if name in (*getattr(spec, key), *added))
        return replace(spec, columns={**spec.columns, **self.kinds}, **options)

    def to_json(self) -> Any:
        """Return the decisions as JSON data."""
        kinds = [(name, kind_to_json(kind)) for name, kind in self.kinds.items()]
        return json.loads(json.dumps(vars(self) | {"kinds": kinds}))

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> Columns:
        """Rebuild the result of `to_json`."""
        kinds = {name: kind_from_json(kind) for name, kind in record["kinds"]}
        return cls(kinds, tuple(record["ambiguous"]), tuple(record["lenient"]), record["is_table"])
