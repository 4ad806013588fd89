"""The versions of the defaults, and tables of the values that differ between versions.

A stored model resumes and fine-tunes with its own version, so a released version never changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, Protocol, TypeVar

from sparkdl.defaults.omissions import apply_default

NEWEST_VERSION = 10
VERSIONS = tuple(range(1, NEWEST_VERSION + 1))

_Row = TypeVar("_Row")


class _Spec(Protocol):
    @property
    def defaults_version(self) -> int: ...


def get_requested_version(spec: _Spec) -> int:
    """Return the version that the user's `DataSpec` names, or else the newest."""
    return apply_default(spec.defaults_version, NEWEST_VERSION)


class VersionTable(Generic[_Row]):
    """The values of one rule in each version of the defaults.

    Args:
        first: A named tuple with the values of version 1.
        changes: The fields that change, by the version that changes them.
    """

    def __init__(self, first: _Row, changes: Mapping[int, Mapping[str, Any]]) -> None:
        assert set(changes) <= set(VERSIONS), "add the version to NEWEST_VERSION first"
        self.rows: dict[int, _Row] = {}
        row: Any = first
        for version in VERSIONS:
            row = row._replace(**changes.get(version, {}))
            self.rows[version] = row

    def select(self, spec: _Spec) -> _Row:
        """Return the values for the `DataSpec` of a fit or a stored model."""
        return self.rows[spec.defaults_version]

    def select_requested(self, spec: _Spec) -> _Row:
        """Return the values for the user's `DataSpec`, before a stored model or the strategy decides the version."""
        return self.rows[get_requested_version(spec)]
