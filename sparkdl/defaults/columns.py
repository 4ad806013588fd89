"""What a fit may infer about the columns, which is decided before the rows are read."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.defaults.omissions import is_omitted
from sparkdl.defaults.versions import VersionTable


class Inference(NamedTuple):
    """Which column kinds and splits a fit may infer from the data.

    Attributes:
        detects_text: Whether a new model finds text and sparse vectors.
        infers_kinds: Whether a new model finds identifiers, and numbers and times that are written as strings.
        marks_ambiguous: Whether such a guess keeps both readings of the column.
        chooses_holdout: Whether the columns and the number of rows may change the size of the validation split.
        has_monitored_metric: Whether anything needs validation rows.
        adds_statistics: Whether a new model gets target statistics where they help.
        reads_units: Whether a new model also finds amounts, durations, times of day and periods.
    """

    detects_text: bool = False
    infers_kinds: bool = False
    marks_ambiguous: bool = False
    chooses_holdout: bool = False
    has_monitored_metric: bool = True
    adds_statistics: bool = False
    reads_units: bool = False


class Encodings(NamedTuple):
    """Thresholds and options of the encodings.

    Attributes:
        large_table_rows: Above this many rows, target statistics are chosen among categories, times and combinations.
        min_marked_rows: Minimum training rows at which the tabular model learns to predict rows after its training
            period.
        finds_vector_numbers: Whether the numbers in a wide sparse vector are encoded like numeric columns.
        keeps_layers_sparse: Whether an estimator's `layers` read only the nonzero entries of a wide sparse vector.
        reads_contents: Whether inference inspects the values in lists, and not only the column types.
        follows_modules: Whether a PyTorch module's label names and own loss replace sorted labels and an inferred loss.
        trusts_guesses: Whether columns that resemble token ids, prices, tags or keys are read as such without further
            checks.
    """

    large_table_rows: float = math.inf
    min_marked_rows: float = math.inf
    finds_vector_numbers: bool = False
    keeps_layers_sparse: bool = False
    reads_contents: bool = False
    follows_modules: bool = False
    trusts_guesses: bool = False


INFERENCE = VersionTable(
    Inference(chooses_holdout=True),
    {
        2: {"detects_text": True},
        3: {"infers_kinds": True},
        5: {"marks_ambiguous": True, "adds_statistics": True},
        7: {"reads_units": True},
    },
)
ENCODINGS = VersionTable(
    Encodings(),
    {
        7: {"large_table_rows": 100_000},
        8: {"min_marked_rows": 400, "finds_vector_numbers": True, "keeps_layers_sparse": True},
        9: {"reads_contents": True, "follows_modules": True, "trusts_guesses": True},
        10: {"trusts_guesses": False},
    },
)


def limit_inference(supported: Inference, given: DataSpec) -> Inference:
    """Limit what the network supports to what the user's spec and its version allow, whatever the strategy."""
    chooses_holdout = is_omitted(given.valid_fraction) and given.valid_time is None
    allowed = INFERENCE.select_requested(given)._replace(chooses_holdout=chooses_holdout)
    return Inference(*map(all, zip(supported, allowed, strict=True)))


def may_detect_text(spec: DataSpec) -> bool:
    """Return whether the version that a fit follows finds text and sparse vector columns."""
    return INFERENCE.select(spec).detects_text


def may_find_vector_numbers(spec: DataSpec) -> bool:
    """Return whether the version that a fit follows finds the numbers in sparse vectors."""
    return ENCODINGS.select(spec).finds_vector_numbers


def may_keep_layers_sparse(given: DataSpec) -> bool:
    """Return whether `layers` read sparse vectors as such in the version of the user's spec, whatever the solver."""
    return ENCODINGS.select_requested(given).keeps_layers_sparse


def may_read_contents(given: DataSpec) -> bool:
    """Return whether the spec's defaults version lets inference inspect the values in lists."""
    return ENCODINGS.select_requested(given).reads_contents


def may_trust_guesses(given: DataSpec) -> bool:
    """Return whether the spec's defaults version skips the checks for ambiguous columns."""
    return ENCODINGS.select_requested(given).trusts_guesses


def may_follow_module(given: DataSpec) -> bool:
    """Return whether the spec's defaults version gives precedence to a PyTorch module's label names and loss."""
    return ENCODINGS.select_requested(given).follows_modules


def ignore_module(given: DataSpec) -> DataSpec:
    """Return the spec with the last defaults version that ignores a PyTorch module's label names and loss."""
    return replace(given, defaults_version=8)


def may_mark_later_rows(info: DataInfo) -> bool:
    """Return whether there are enough rows to train a second way of predicting, for later rows."""
    return info.train_rows >= ENCODINGS.select(info.spec).min_marked_rows


def is_large_table(info: DataInfo) -> bool:
    """Return whether the target statistics are chosen among all categories, times and their combinations."""
    return info.train_rows > ENCODINGS.select(info.spec).large_table_rows
