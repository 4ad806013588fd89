"""Exchange of weight updates between data centers (sites), withholding small updates until they add up.

Hsieh et al. 2017, "Gaia: Geo-Distributed Machine Learning Approaching LAN Speeds" (NSDI).
"""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import CommError, Transport, allreduce
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.strategies.research.parameter_server.weights import ShardState

TAG = 0


def pop_significant_updates(pending: Array, weights: Array, threshold: float) -> tuple[Array, Array]:
    """Remove updates above `threshold * |weight|` from `pending` in place; return their indices and values."""
    indices = np.flatnonzero(abs(pending) > threshold * abs(weights))
    values = pending[indices]
    pending[indices] = 0
    return indices, values


def _should_send_indices_as_bitmap(count: int, size: int) -> bool:
    """Return whether a bitmap is smaller than 32-bit indices, or such indices would overflow."""
    return 32 * count > size or size > 1 << 32


class CrossSiteWeightShard(ShardState):
    """A parameter server shard that exchanges large weight updates with its copies in other data centers (sites).

    Remote updates are applied exactly `staleness` steps after they were sent. That hides the network latency, bounds
    how far sites drift apart, and keeps the result deterministic.

    Args:
        shard: The site-local shard, whose arrays are shared.
        mirrors: The transport between the copies of this shard, with one rank per site.
        share: This site's fraction of the training rows, which scales its updates.
        threshold: Relative weight change above which an update is sent. Epoch t uses `threshold / sqrt(t)`.
        staleness: The delay of remote updates, in training steps.
    """

    def __init__(self, shard: ShardState, mirrors: Transport, share: float, threshold: float, staleness: int) -> None:
        super().__init__(shard.params, shard.buffers, shard.slots, shard.update)
        self.mirrors, self.epoch = MeteredTransport(mirrors), 1
        self._share, self._threshold, self._staleness = share, threshold, staleness
        self._peers = [site for site in range(mirrors.size) if site != mirrors.rank]
        self._pending, self._in_flight = np.zeros_like(shard.params), 0

    def step(self, mean: Array, buffers: Array, factor: float, step: int, numbers: Array | None = None) -> None:
        """Apply the local mean gradient, then exchange large accumulated weight changes with other data centers.

        See `ShardState.step` for the arguments. `factor` is further multiplied by this site's fraction of the training
        rows, and the embedding row indices (`numbers`) are ignored.
        """
        before = self.params.copy()
        super().step(mean, buffers, factor * self._share, step)
        self._pending += self.params - before
        significant = pop_significant_updates(self._pending, self.params, self._threshold / math.sqrt(self.epoch))
        self._send_sparse_update(*significant)
        self._apply_remote_updates(self._staleness)

    def synchronize(self) -> None:
        """Exchange all unsent weight changes, so that every data center has the same weights.

        All copies of this shard must call this together, while their servers are idle.
        """
        self._apply_remote_updates(0)
        # Apart from its pending updates, each copy equals site 0's up to rounding.
        own = self._pending if self.mirrors.rank else self.params
        merged = np.concatenate([own, self._share * self.buffers])
        allreduce(self.mirrors, merged, algorithm="tree")
        self.params[...], self.buffers[...] = np.split(merged, [own.size])
        self._pending.fill(0)

    def _send_sparse_update(self, indices: Array, values: Array) -> None:
        positions: Array = indices.astype(np.uint32)
        if _should_send_indices_as_bitmap(len(indices), self.params.size):
            mask = np.zeros(self.params.size, np.bool_)
            mask[indices] = True
            positions = np.packbits(mask)
        for peer in self._peers:
            for array in (np.array([len(values)]), positions, values):
                self.mirrors.isend(peer, TAG, array)  # never modified, so there is no need to wait
        self._in_flight += 1

    def _apply_remote_updates(self, in_flight: int) -> None:
        """Apply other data centers' weight updates, oldest first, until at most `in_flight` steps are pending."""
        while self._in_flight > in_flight:
            self._in_flight -= 1
            for peer in self._peers:
                indices, values = self._receive_sparse_update(peer)
                self.params[indices] += values

    def _receive_sparse_update(self, peer: int) -> tuple[Array, Array]:
        comm, size = self.mirrors, self.params.size
        comm.recv(peer, TAG, header := np.empty(1, np.int64))
        count = int(header[0])
        if not 0 <= count <= size:
            raise CommError(
                f"invalid weight update from another data center: site {peer} announced {count} updates for a "
                f"shard of {size} weights; expected 0 to {size}",
                rank=comm.rank,
                peer=peer,
            )
        indices: Array
        if _should_send_indices_as_bitmap(count, size):
            comm.recv(peer, TAG, bitmap := np.empty(-(-size // 8), np.uint8))
            indices = np.flatnonzero(np.unpackbits(bitmap, count=size).view(np.bool_))
        else:
            comm.recv(peer, TAG, indices := np.empty(count, np.uint32))
        comm.recv(peer, TAG, values := np.empty(count, self.params.dtype))
        return indices, values
