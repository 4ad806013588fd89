"""The rule by which each partition's rows are held out from training.

A version's manifest stores the rules, and later runs only narrow them. A held-out row is therefore unknown to the
candidate and to the production version, whatever has changed in the configuration.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from sparkdl.config.stored import complete_stored_config


class Split(NamedTuple):
    """Holds out the rows of a partition whose hash is low. The default holds out none.

    Attributes:
        columns: The hashed columns.
        fraction: The share of the rows that is held out.
        is_key: Whether rows with equal `columns` stay together. Otherwise each is drawn on its own.
        skips_copies: Whether duplicates in `columns` are never held out, because it is unknown which of them were
            trained on.
        origin: The partition value that is hashed in place of the row's own, so that snapshots hold out the same rows.
    """

    columns: tuple[str, ...] = ()
    fraction: float = 0.0
    is_key: bool = False
    skips_copies: bool = False
    origin: str = ""

    def intersect(self, other: Split) -> Split:
        """Return a split that holds out only rows that both `self` and `other` hold out."""
        if (self.columns, self.is_key, self.origin) != (other.columns, other.is_key, other.origin):
            return Split()
        skips_copies = self.skips_copies or other.skips_copies
        return self._replace(fraction=min(self.fraction, other.fraction), skips_copies=skips_copies)


def group_splits(splits: Mapping[str, Split]) -> dict[Split, list[str]]:
    """List the partitions of each distinct split."""
    groups = defaultdict[Split, list[str]](list)
    for value, split in splits.items():
        groups[split].append(value)
    return groups


def parse_splits(stored: Iterable[Any]) -> dict[str, Split]:
    """Restore the splits from the items of `group_splits` as JSON."""
    return {value: Split(tuple(columns), *rest) for (columns, *rest), values in stored for value in values}


def infer_split(stored_config: Mapping[str, Any]) -> Split:
    """Infer the `Split` of a model version that stored none, from the version's configuration.

    Such a version hashed the key columns or, without a key, all of the model's columns.
    """
    config = complete_stored_config(stored_config)
    data = config["data"]
    label = data.get("label")
    others = (data.get(name) for name in ("weight", "valid_column", "valid_time"))
    names = (*data.get("features", ()), *(label if isinstance(label, list) else [label]), *others)
    key = data.get("key")
    columns = tuple(key or dict.fromkeys(filter(None, names)))
    return Split(columns, config["evaluation"]["holdout_fraction"], is_key=bool(key), skips_copies=not key)
