"""The defaults of model averaging and gossip, as a policy, because the number of replicas is known only at launch.

The values were chosen on the validation rows of the data in `bench/local_steps.py`.
"""

from __future__ import annotations

import math
from typing import Any, Literal, NamedTuple

from sparkdl.defaults.omissions import apply_default
from sparkdl.defaults.sources import Source
from sparkdl.defaults.versions import VersionTable

SOURCE = Source("local steps, by replicas and updates", __name__)


class LocalStepPolicy(NamedTuple):
    """Derives the options of local steps from the numbers of replicas (R) and updates.

    Attributes:
        derives_options: Whether omitted options are derived. Otherwise they keep the defaults of their signatures.
        min_period: Shortest derived period.
        max_period: Longest derived period.
        drift: A derived period is at most `drift / sqrt(R)`, because replicas with fewer rows drift apart faster.
        rounds: A derived period leaves at least `rounds * sqrt(R)` rounds.
        few_replicas: Above this number, replicas share the state of the default optimizer.
        max_rate_factor: Largest factor on the default optimizer's rates.
        memories: An outer momentum m spans 1 / (1 - m) rounds, and a fit should last this many times as long.
        replicas: The meaning of `ModelAveraging(replicas="auto")` on several hosts.
        embedding_updates: The meaning of `Training(embedding_updates="auto")` in gossip and through the driver.
    """

    derives_options: bool = False
    min_period: int = 2
    max_period: int = 8
    drift: float = 16
    rounds: float = 28
    few_replicas: int = 4
    max_rate_factor: float = 1.0
    memories: float = 20
    replicas: Literal["hosts", "workers"] = "workers"
    embedding_updates: Literal["auto", "dense"] = "dense"

    def derive_period(self, steps: int, replicas: int) -> int:
        """Return the number of local steps between two averages that costs little accuracy."""
        longest = min(self.drift, steps / self.rounds) / math.sqrt(replicas)
        return min(max(int(longest), self.min_period), self.max_period)

    def derive_gossip_period(self, steps: int, replicas: int) -> int:
        """Return the period at which gossip mixes as fast as averaging does. The mean takes log2(R) exchanges."""
        return math.ceil(self.derive_period(steps, replicas) / max(1.0, math.log2(replicas)))

    def choose_period(self, given: int, steps: int, replicas: int) -> int:
        """Return the period of model averaging."""
        return apply_default(given, self.derive_period(steps, replicas)) if self.derives_options else given

    def choose_gossip_period(self, given: int, steps: int, replicas: int, mixes_state: bool) -> int:
        """Return the period of gossip, which is derived only if the optimizer state adds to the traffic."""
        return apply_default(given, self.derive_gossip_period(steps, replicas)) if mixes_state else given

    def needs_shared_state(self, replicas: int, is_muon: bool, is_default_optimizer: bool) -> bool:
        """Return whether replicas should average their optimizer state, which triples the traffic.

        Muon normalizes its momentum, so the noise in a replica's own momentum would crowd out the signal. Adam needs
        the other replicas' second moments once each replica sees few rows.
        """
        return self.derives_options and (is_muon or (is_default_optimizer and replicas > self.few_replicas))

    def choose_optimizer_state(self, given: str, is_shared: bool) -> Any:
        """Return what model averaging does with the optimizer state after a round."""
        return apply_default(given, "average") if is_shared else given

    def derive_rate_factor(self, replicas: int) -> float:
        """Return the factor on the default optimizer's rates.

        Adam scales each replica's update to the same size. Most of that update is noise, so the mean of R updates is
        sqrt(R) times shorter than a synchronous one.
        """
        return min(math.sqrt(replicas), self.max_rate_factor)

    def derive_outer_momentum(self, period: int, steps: int, replicas: int) -> float:
        """Return a momentum that only restores what averaging loses, since the default rates suit synchronous steps."""
        momentum = min(1 - math.pow(replicas, -1 / 8), 1 - self.memories * period / steps)
        return max(momentum, 0.0)


POLICIES = VersionTable(
    LocalStepPolicy(),
    {6: {"derives_options": True, "max_rate_factor": 4.0, "replicas": "hosts", "embedding_updates": "auto"}},
)


def choose_policy(spec: Any) -> LocalStepPolicy:
    """Return the policy for the `DataSpec` of a fit."""
    return POLICIES.select(spec)
