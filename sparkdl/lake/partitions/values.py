"""Values of partitions, compared by their declared type: `06` and `6` are one integer, and two strings."""

from __future__ import annotations

import re
from datetime import date, datetime

from sparkdl.config.retraining import PartitionType
from sparkdl.errors import DataError

__all__ = ["canonical", "typed"]

DATE = re.compile(r"(\d{4})-(\d{1,2})-(\d{1,2})|(\d{4})(\d\d)(\d\d)")
WHOLE = re.compile(r"[+-]?\d+")
EXAMPLES = {"date": "2013-02-01", "timestamp": "2013-02-01 05:00:00", "int": "6", "string": "a"}


def typed(text: str, kind: PartitionType, what: str = "the value") -> date | datetime | int | str:
    """The value that a text stands for. Errors: DataError naming `what` where it stands for none of that type."""
    text = text.strip()
    try:
        if kind == "date" and (match := DATE.fullmatch(text)):
            year, month, day = (int(part) for part in match.groups() if part)
            return date(year, month, day)
        if kind == "timestamp" and (moment := datetime.fromisoformat(text)).tzinfo is None:
            return moment
        if kind == "int" and WHOLE.fullmatch(text):
            return int(text)
        if kind == "string" and text:
            return text
    except ValueError:
        pass
    raise DataError(
        f'{what} must be of lake.type "{kind}", such as {EXAMPLES[kind]}; got {text!r}. Correct it, or lake.type.'
    )


def canonical(text: str, kind: PartitionType, what: str = "the value") -> str:
    """The one text that stands for a value: of `2013-2-1` and `20130201` it is `2013-02-01`. Errors: as `typed`."""
    return str(typed(text, kind, what))
