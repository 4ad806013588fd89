"""The defaults of model averaging and gossip, as a policy, because the number of replicas is known only at launch.

The values were chosen on the validation rows of the data in `bench/strategies/local_steps.py`.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

from sparkdl._base.sources import SettingSource

SOURCE = SettingSource("local steps, by replicas and updates", __name__)
BATCH_SOURCE = SettingSource("a useful batch for each replica", __name__)
EXACT_BITS = 32


class LocalStepPolicy(NamedTuple):
    """Derives the options of model averaging and gossip from the numbers of replicas (R) and updates.

    The default instance leaves a strategy's options unchanged. A fit uses `POLICY`, or the policy of its checkpoint.

    Attributes:
        derives_options: Whether omitted options are derived. Otherwise they get their plain defaults.
        min_period: Shortest derived period.
        max_period: Longest derived period.
        drift: A derived period is at most `drift / sqrt(R)`, because replicas with fewer rows drift apart faster.
        rounds: A derived period leaves at least `rounds * sqrt(R)` rounds.
        few_replicas: Above this number, replicas share the state of the default optimizer.
        max_rate_factor: Largest factor on the default optimizer's rates.
        memories: The derived outer momentum m is limited so that the fit has at least `memories / (1 - m)` rounds.
        replicas: The meaning of `ModelAveraging(replicas="auto")` on several hosts.
        embedding_updates: The meaning of `Training(embedding_updates="auto")` in gossip and through the driver.
        useful_rows: The batch of a default Muon grows until each replica has this many rows, and at least doubles.
        ample_rows: The batch does not grow if each replica already has this many rows.
        max_batch_factor: Largest factor on the batch size.
        min_steps_per_epoch: The grown batch leaves at least this many updates per epoch.
        max_batch_rate: Largest factor on the rate of a grown batch.
        batch_factor: The factor on the batch size, or 0 until the fit is planned. A resumed fit keeps the factor.
        epoch_factor: The factor on the epochs that goes with `batch_factor`.
        keeps_state: Whether replicas keep their own state of the default optimizer where that costs no accuracy.
        quantizes: Whether model averaging quantizes its exchanges.
        spaces_gossip: Whether gossip derives its period for any default optimizer.
        gossip_bits: Bits per value in an exchange of gossip.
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
    useful_rows: int = 0
    ample_rows: int = 0
    max_batch_factor: int = 16
    min_steps_per_epoch: int = 4
    max_batch_rate: float = 4.0
    batch_factor: int = 0
    epoch_factor: float = 1.0
    keeps_state: bool = False
    quantizes: bool = False
    spaces_gossip: bool = False
    gossip_bits: int = EXACT_BITS

    def plan_batches(self, batch_size: int, steps_per_epoch: int, replicas: int) -> LocalStepPolicy:
        """Return the policy with the factors that give each replica a useful batch, unless it has its factors.

        Muon scales every update to the same size. The update from a few rows is then mostly noise, and the model
        underfits at any period. No replica gets more than the whole batch of a synchronous step.
        """
        if self.batch_factor:
            return self
        useful = max(replicas * self.useful_rows // batch_size, 2)
        factor = min(useful, replicas, self.max_batch_factor, steps_per_epoch // self.min_steps_per_epoch)
        if factor <= 1 or batch_size >= replicas * self.ample_rows:
            return self._replace(batch_factor=1)
        # The second term is for embeddings, whose rows each replica rarely sees at any batch size.
        stretch = max(factor, math.sqrt(min(replicas, self.max_batch_factor)))
        return self._replace(batch_factor=factor, epoch_factor=math.sqrt(stretch))

    def derive_batch_rate(self, batch_size: int) -> float:
        """Return the factor on the rate if `batch_size` grows. The rates of large batches are near their limit."""
        factor = self.batch_factor if batch_size <= self.useful_rows else math.sqrt(self.batch_factor)
        return min(factor, self.max_batch_rate)

    def derive_period(self, steps: int, replicas: int) -> int:
        """Return the number of local steps between two averages that costs little accuracy."""
        longest = min(self.drift, steps / self.rounds) / math.sqrt(replicas)
        return min(max(int(longest), self.min_period), self.max_period)

    def derive_gossip_period(self, steps: int, replicas: int) -> int:
        """Return the period at which gossip mixes as fast as averaging does. The mean takes log2(R) exchanges."""
        return math.ceil(self.derive_period(steps, replicas) / max(1.0, math.log2(replicas)))

    def derive_bits(self, is_default_optimizer: bool) -> int:
        """Return the bits per weight change in a round of model averaging.

        The default optimizers give all changes a similar size, so few levels suffice. Those of SGD have heavy tails.
        """
        if not self.quantizes:
            return EXACT_BITS
        return 4 if is_default_optimizer else 8

    def needs_shared_state(
        self, replicas: int, batch_size: int, *, is_muon: bool, is_default_optimizer: bool, is_sparse: bool
    ) -> bool:
        """Return whether replicas should average their optimizer state, which triples the traffic.

        Muon normalizes its momentum, so the noise in a replica's own momentum would crowd out the signal. Adam needs
        the other replicas' second moments once each replica sees few rows, except in sparse embedding tables.
        """
        has_useful_batch = self.batch_factor > 1 and 2 * batch_size >= replicas * self.useful_rows
        if self.keeps_state and is_default_optimizer and (has_useful_batch or (is_sparse and not is_muon)):
            return False
        return self.derives_options and (is_muon or (is_default_optimizer and replicas > self.few_replicas))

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


POLICY = LocalStepPolicy(
    derives_options=True,
    max_rate_factor=4.0,
    replicas="hosts",
    embedding_updates="auto",
    useful_rows=256,
    ample_rows=2048,
    keeps_state=True,
    quantizes=True,
    spaces_gossip=True,
    gossip_bits=16,
)


def is_algorithm_specified(period: int | None, is_default_optimizer: bool) -> bool:
    """Return whether the user has set both the period and the optimizer, and so expects exactly that algorithm."""
    return not is_default_optimizer and period is not None


def choose_policy(*, fixes_batches: bool = False, is_warm_start: bool = False) -> LocalStepPolicy:
    """Return a fit's `LocalStepPolicy`.

    The batch size does not grow with `fixes_batches`, which means that the user has set it or the step count, nor in a
    warm start. A warm start also gossips exact weights, because its updates are too small for bfloat16.
    """
    policy = POLICY._replace(gossip_bits=EXACT_BITS) if is_warm_start else POLICY
    return policy._replace(batch_factor=1) if fixes_batches or is_warm_start else policy
