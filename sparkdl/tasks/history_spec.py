"""The description of a table of histories, which `fit` takes in place of a `DataSpec`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import fields
from typing import Any, ClassVar, Self

from sparkdl._base.codec.schema import Schema
from sparkdl.read.io.values import TIME_FORMATS


class HistorySpec(ABC):
    """Base class for the frozen dataclasses that name the columns of a table of histories."""

    task_name: ClassVar[str]
    lost_days: tuple[str, ...] = ()  # dates whose lack of rows does not mean that nothing happened

    @property
    @abstractmethod
    def group(self) -> str:
        """The column that identifies a history in the result of `HistoryTask.score_holdout`."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The columns of the table that identify a history."""
        return (self.group,)

    @property
    @abstractmethod
    def order(self) -> str | None:
        """The column that orders the rows of a history, if any."""

    @property
    @abstractmethod
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""

    @property
    def identifiers(self) -> tuple[str, ...]:
        """The columns of ids, which are read from text files as strings, so that "07" differs from "7"."""
        return self.keys

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The columns to read from text files as strings.

        These are the ids, and the time column if `time_format` sets the order of day, month and year.
        """
        has_field_order = getattr(self, "time_format", None) in TIME_FORMATS[1:]
        return (*self.identifiers, self.order) if has_field_order and self.order else self.identifiers

    @property
    def goal(self) -> object:
        """The prediction target. The promotion gate compares only models for which this is equal."""
        return self.group

    def with_skipped_partitions(self, values: Iterable[object]) -> Self:
        """Describe the same table without these partitions of its lake."""
        return self

    def to_dict(self) -> dict[str, Any]:
        """Convert the description to plain data, for example to store it as JSON.

        Returns:
            The arguments that differ from their defaults.
        """
        table: dict[str, Any] = Schema(omit_defaults=True).dump(self)
        # A configuration has no null, so the schema leaves out an argument that is None.
        unset = [f.name for f in fields(self) if getattr(self, f.name) is None and f.default is not None]  # type: ignore[arg-type]
        return table | dict.fromkeys(unset)

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> Self:
        """Build a description from plain data.

        Args:
            table: Arguments by name, as `to_dict` returns them.

        Returns:
            A description that equals the original.

        Raises:
            ConfigError: If a key is unknown or missing, or a value is invalid.
        """
        spec: Self = Schema().convert_argument(cls, table, "spec")
        return spec
