"""Parsing of partition values by their declared type, so that `06` and `6` are the same integer."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, datetime

from sparkdl.config.retraining import PartitionType
from sparkdl.errors import DataError

DATE = re.compile(r"(\d{4})-(\d{1,2})-(\d{1,2})|(\d{4})(\d\d)(\d\d)")
INTEGER = re.compile(r"[+-]?\d+")
EXAMPLES = {"date": "2013-02-01", "timestamp": "2013-02-01 05:00:00", "int": "6", "string": "a"}


def parse_partition_value(
    text: str, partition_type: PartitionType, name_in_errors: str = "the value"
) -> date | datetime | int | str:
    """Parse a partition value as the given type, or raise DataError. The message calls it `name_in_errors`."""
    text = text.strip()
    with suppress(ValueError):
        if partition_type == "date" and (match := DATE.fullmatch(text)):
            year, month, day = (int(part) for part in match.groups() if part)
            return date(year, month, day)
        if partition_type == "timestamp" and (moment := datetime.fromisoformat(text)).tzinfo is None:
            return moment
        if partition_type == "int" and INTEGER.fullmatch(text):
            return int(text)
        if partition_type == "string" and text:
            return text
    raise DataError(
        f'{name_in_errors} must be of lake.type "{partition_type}", such as {EXAMPLES[partition_type]}; '
        f"got {text!r}. Fix the value or the type."
    )


def normalize_partition_value(text: str, partition_type: PartitionType, name_in_errors: str = "the value") -> str:
    """Normalize a partition value: `2013-2-1` and `20130201` become `2013-02-01`. Raise DataError if invalid."""
    return str(parse_partition_value(text, partition_type, name_in_errors))
