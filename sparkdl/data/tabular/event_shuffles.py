"""Permutation importance for a column in `Events.matches`, whose values also enter the encoded histories."""

from __future__ import annotations

from typing import Any, cast

import numpy as np

from sparkdl._base.inputs import join_histories, split_histories
from sparkdl._base.typing import Array
from sparkdl.data.tabular.event_encoder import EventsFeatureEncoder, list_event_encoders
from sparkdl.data.tabular.kinds.events import Events


def shuffle_matches(preprocess: Any, x: Array, column: str, rng: np.random.Generator) -> None:
    """Shuffle the event inputs that are derived from `column`, across all events of encoded rows x, in place.

    x has the shape (N, width). The shuffled inputs are the comparisons of `column` with its matched event fields.
    """
    for encoder, at in preprocess.iter_slices() if list_event_encoders(preprocess) else ():
        if not isinstance(encoder, EventsFeatureEncoder):
            continue
        kind = cast(Events, encoder.column.kind)
        # An encoded event is [distances, numbers with their flags, category indices].
        starts = np.cumsum([len(encoder.units), *(1 + each.has_gaps for each in encoder.scalings)])
        for i in (i for i, (_, other) in enumerate(kind.matches) if other == column):
            number = len(kind.age_fields) + len(kind.numbers) + i
            own = [bool(kind.age_fields) + i, *range(starts[number], starts[number + 1])]
            events, lengths = join_histories(x[:, at.start], starts[-1] + len(encoder.vocabularies))
            events = events.copy()
            events[:, own] = rng.permutation(events[:, own])
            x[:, at.start] = np.array(split_histories(events, lengths), object)
