"""The warning about an optimizer's patterns that match no parameter."""

from __future__ import annotations

import difflib
import logging
from collections.abc import Mapping
from fnmatch import fnmatchcase

from sparkdl.nn import Layout
from sparkdl.optim import Rule

log = logging.getLogger(__name__)


def warn_of_unmatched_patterns(optimizer: object, layout: Layout) -> None:
    """Warn of each pattern in `rates` or `exclude` of the user's optimizer, or dict of overrides, without a match."""
    options = vars(optimizer) if isinstance(optimizer, Rule) else optimizer if isinstance(optimizer, Mapping) else {}
    names = [segment.name for segment in layout.trainable_segments]
    for key in ("rates", "exclude"):
        for pattern in options.get(key, ()):
            if not any(fnmatchcase(name, pattern) for name in names):
                log.warning(
                    "optimizer.%s: %r matches no parameter, so it has no effect. A pattern must match a whole name, "
                    "with * for any text. The nearest names are %s",
                    key,
                    pattern,
                    ", ".join(difflib.get_close_matches(pattern, names, cutoff=0)),
                )
