"""The rules for balancing each minibatch among the workers by token count."""

from __future__ import annotations

import math
from typing import NamedTuple

from sparkdl.defaults.versions import VersionTable


class BalanceRules(NamedTuple):
    """The limits for token balancing: minimum training rows, minimum rows per update, and maximum feature bytes."""

    least_rows: float = math.inf
    least_batch: int = 64
    most_bytes: int = 256 << 20


BALANCE = VersionTable(BalanceRules(), {10: {"least_rows": 1000}})
