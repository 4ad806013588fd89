"""Which fits divide each minibatch among their workers by tokens."""

from __future__ import annotations

import math
from typing import NamedTuple

from sparkdl.defaults.versions import VersionTable


class BalanceRules(NamedTuple):
    """The least training rows and rows per update of such a fit, and the largest size of its rows' features."""

    least_rows: float = math.inf
    least_batch: int = 64
    most_bytes: int = 256 << 20


BALANCE = VersionTable(BalanceRules(), {10: {"least_rows": 1000}})
