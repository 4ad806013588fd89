"""The check for an optimizer's patterns that match no parameter."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase

from sparkdl.errors import ConfigError
from sparkdl.nn import Layout
from sparkdl.optim import Rule

# Patterns for every parameter of a kind that a network may lack, as in the default optimizers and their saved settings.
OPTIONAL = re.compile(r"\*(_bag)?/(b|beta|gamma|E)$|(table_embedding|members|member_dense)_\*")


def require_matching_patterns(optimizer: object, layout: Layout) -> None:
    """Raise ConfigError if a pattern in `rates` or `exclude` of the user's optimizer or overrides matches nothing."""
    options = vars(optimizer) if isinstance(optimizer, Rule) else optimizer if isinstance(optimizer, Mapping) else {}
    names = [segment.name for segment in layout.segments]
    for key in ("rates", "exclude"):
        for pattern in options.get(key, ()):
            if not (OPTIONAL.search(pattern) or any(fnmatchcase(name, pattern) for name in names)):
                nearest = ", ".join(map(repr, difflib.get_close_matches(pattern, names, cutoff=0)))
                raise ConfigError(
                    f"optimizer.{key}: {pattern!r} matches no parameter. A pattern must match a whole name, with * "
                    f"for any text. The nearest names are {nearest}."
                )
