"""Format plain data as TOML."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any


def to_toml(tables: Mapping[str, Any]) -> str:
    """Format a dict of sections as TOML. Keys that are None are omitted, because TOML has no null."""
    import tomli_w

    plain = json.loads(json.dumps(tables), object_pairs_hook=lambda pairs: {k: v for k, v in pairs if v is not None})
    return tomli_w.dumps(plain).rstrip()
