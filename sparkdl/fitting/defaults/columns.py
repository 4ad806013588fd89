"""What a fit may infer about the columns, which is decided before the rows are read."""

from __future__ import annotations

from typing import NamedTuple

from sparkdl._base.omissions import is_omitted
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec

LARGE_TABLE_ROWS = 100_000


class Inference(NamedTuple):
    """Which column kinds and splits a fit may infer from the data.

    Attributes:
        detects_text: Whether a new model finds text and sparse vectors.
        infers_kinds: Whether a new model finds identifiers, and numbers and times that are written as strings.
        marks_ambiguous: Whether an ambiguous column is encoded both ways, such as a category and a number.
        chooses_holdout: Whether the columns and the number of rows may change the size of the validation split.
        has_monitored_metric: Whether the fit monitors a metric, as early stopping does, and so needs validation rows.
        adds_statistics: Whether a new model gets target statistics where they help.
        reads_units: Whether a new model also finds amounts, durations, times of day and periods.
        embeds_integers: Whether any integer column may hold categorical codes, as in click-through rate models.
        skipped: The guesses that a resumed search leaves out, because its trials were trained without them: "text",
            "amounts", "vector numbers", "event fields", "late values" or "titles". Only `storage.upgrade` lists any.
    """

    detects_text: bool = False
    infers_kinds: bool = False
    marks_ambiguous: bool = False
    chooses_holdout: bool = False
    has_monitored_metric: bool = True
    adds_statistics: bool = False
    reads_units: bool = False
    embeds_integers: bool = False
    skipped: tuple[str, ...] = ()


def limit_inference(supported: Inference, given: DataSpec) -> Inference:
    """Return `supported`, with `chooses_holdout` true unless the user has set `valid_fraction` or `valid_time`."""
    return supported._replace(chooses_holdout=is_omitted(given.valid_fraction) and given.valid_time is None)


def is_large_table(info: DataInfo) -> bool:
    """Return whether the target statistics are chosen among all categories, times and their combinations."""
    return info.train_rows > LARGE_TABLE_ROWS
