"""The rules for balancing each minibatch among the workers by token count."""

from __future__ import annotations

import math
from typing import NamedTuple

from sparkdl.defaults.versions import VersionTable


class BalanceRules(NamedTuple):
    """The minimum numbers of training rows and of rows per update at which minibatches are balanced by token count."""

    least_rows: float = math.inf
    least_batch: int = 64


BALANCE = VersionTable(BalanceRules(), {10: {"least_rows": 1000}})
