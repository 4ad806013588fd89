"""One rank's model in gossip: its local step, its exchanges with peers, and the mean over all ranks.

Two ranks exchange a row of a sparse embedding table only while a change of that row is spreading. A change spreads for
as many exchanges as the graph needs to even it out. If the graph reaches the exact mean, as the default does for 2^k
ranks, the result therefore equals that of exchanging whole tables. Otherwise a small difference stays until the row's
next change.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.collectives import allgatherv
from sparkdl.comm.gossip.exchange import Mixer
from sparkdl.comm.gossip.mixing import measure_distance_from_mean
from sparkdl.comm.transport.base import wait_for_all
from sparkdl.core.gossip import Peers
from sparkdl.distributed.context import WorkerContext
from sparkdl.strategies._local_steps import adapt_to_replicas
from sparkdl.train import StepStats
from sparkdl.train.local_steps import EXACT_BITS
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.weight_average import refresh_lag, select_average, without_average

TAG = 0
NO_ROWS = np.empty(0, np.int64)


class Replica(EmbeddingExchange):
    """The weights and optimizer state of one rank, which a background thread may average with a peer's at any time.

    Args:
        context: This rank's training state, data and connections. Its weights must still be the mean of all ranks'.
        allreduce: Sums a vector over all ranks, in place.
        mixes_optimizer_state: Whether exchanges include the optimizer state.
        hops: For how many exchanges a changed embedding row spreads, or None to exchange whole tables.
        bits: Bits per value in an exchange: 16 for bfloat16, or else all.
        is_asynchronous: Whether this rank may train during an exchange.

    Attributes:
        fit_spec: The fit as this replica runs it.
        vectors: What an exchange mixes. They are the arrays of the training state, which a device may have borrowed.
        lock: Guards `vectors`.
    """

    def __init__(
        self,
        context: WorkerContext,
        allreduce: Callable[[Array], None],
        mixes_optimizer_state: bool,
        hops: int | None,
        bits: int = EXACT_BITS,
        *,
        is_asynchronous: bool = False,
    ) -> None:
        run = context.run
        tables = context.task.sparse_embeddings
        self._context = context
        self._allreduce = allreduce
        self.fit_spec = adapt_to_replicas(context.task, context.comm.size)
        slots = [slot for _, slot in sorted(without_average(run.opt_state).items()) if slot.dtype.kind == "f"]
        self.vectors = [run.params, *slots] if mixes_optimizer_state else [run.params]
        self.lock = threading.Lock()
        self._mixer = Mixer(self.vectors, self.lock if is_asynchronous else None, bits != EXACT_BITS, TAG)
        self._mean = run.params.copy()
        self._mean_step: int | None = None
        self._reported_bytes = 0
        self._hops = hops or 0
        self._nothing: EmbeddingWorkingSet | None = None
        if tables is not None and hops is not None:
            self._nothing = EmbeddingWorkingSet.without_rows(context.task.model, tables)
        rows = 0 if self._nothing is None else self._nothing.tables.table_row_boundaries[-1]
        self._hops_left = np.zeros(rows, np.uint8)
        self._is_changed = np.zeros(rows, np.uint8)  # since the last mean

    @property
    def is_sparse(self) -> bool:
        """Whether steps and exchanges cover only some rows of the embedding tables."""
        return self._nothing is not None

    def get_state_arrays(self) -> dict[str, Array]:
        """Return the arrays that a restart needs, by name."""
        self._context.run.reclaim()
        slots = {f"opt/{name}": slot for name, slot in self._context.run.opt_state.items()}
        rows = {"hops_left": self._hops_left, "is_changed": self._is_changed} if self.is_sparse else {}
        return {"params": self.vectors[0], **slots, **rows}

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, Array]:
        with self.lock:
            return needed, needed.gather_from_full_vector(self.vectors[0])

    def apply(self, gradient: StepGradient) -> StepStats:
        """Run the optimizer on this rank's own gradient, in place."""
        with self.lock:
            if gradient.working is not None:
                self._hops_left[gradient.working.rows] = self._hops
                self._is_changed[gradient.working.rows] = True
            # An exchange may have changed the weights from which the gradient was computed.
            return gradient._replace(params=None).apply(self.fit_spec, self._context.run)

    def mix(self, t: Transport, peers: Peers) -> None:
        """Mix this rank's vectors with its peers', in place. Of sparse tables, only spreading rows are mixed."""
        self._context.run.reclaim()
        if self._nothing is None:
            self._mixer.mix(t, peers)
            return
        selections = self._agree_on_rows(t, peers, self._nothing)
        self._mixer.mix(t, peers, selections)
        with self.lock:
            for source in peers.weights:
                self._is_changed[selections[source].rows] = True

    def compute_mean(self, weight: float = 1.0) -> Array:
        """Return the mean of all ranks' weights, each times its `weight`. All ranks must call this between steps.

        The lag of the moving average is linear in the updates, so each rank's lag is replaced by their mean too.
        """
        context = self._context
        run = context.run
        run.reclaim()
        if self._mean_step == run.step:
            return self._mean
        self._mean_step = run.step
        state = {"params": self.vectors[0], **select_average(run.opt_state)}
        working = self._nothing
        if working is not None:
            working = working.union_with_rows(allgatherv(context.comm, np.flatnonzero(self._is_changed)))
            self._is_changed.fill(False)
            run.mark_rows_changed(working.rows)
        own = state if working is None else working.gather_state(state)
        own["params"] = self._average_over_ranks(own["params"] * weight)
        if decay := context.task.training.ema_decay:
            self._average_over_ranks(refresh_lag(own, run.step, decay))
        if working is None:
            self._mean = own["params"]
        else:
            working.scatter_state(own, state | {"params": self._mean})
        return self._mean

    def collect_epoch_metrics(self, mean: Array, sent_bytes: int, period: int) -> dict[str, Any]:
        """Return the ranks' distance from their mean, and the traffic since the last call. All ranks must call this."""
        distance = measure_distance_from_mean(self.vectors[0], mean, self._average_over_ranks)
        sent_mb = (sent_bytes - self._reported_bytes) / 1e6
        self._reported_bytes = sent_bytes
        return {"consensus_distance": distance, "sent_mb": sent_mb, "period": int(period)}

    def _average_over_ranks(self, vec: Array) -> Array:
        self._allreduce(vec)
        vec /= self._context.comm.size
        return vec

    def _agree_on_rows(
        self, t: Transport, peers: Peers, nothing: EmbeddingWorkingSet
    ) -> dict[int, EmbeddingWorkingSet]:
        """Select for each peer the rows that are spreading from either side, and count one hop for those rows."""
        with self.lock:
            rows = np.flatnonzero(self._hops_left)
            self._hops_left[rows] -= 1
            own = np.concatenate([rows, self._hops_left[rows]])
        length = np.array([own.size])
        ranks = sorted({*peers.targets, *peers.weights})
        sends = [t.isend(peer, TAG, part) for peer in ranks for part in (length, own)]
        selections = {}
        for peer in ranks:
            t.recv(peer, TAG, count := np.empty(1, np.int64))
            t.recv(peer, TAG, message := np.empty(count[0], np.int64))
            their_rows, hops_left = np.split(message, 2)
            selections[peer] = nothing.union_with_rows([rows, their_rows])
            if peer in peers.weights:
                with self.lock:
                    self._hops_left[their_rows] = np.maximum(self._hops_left[their_rows], hops_left)
        wait_for_all(sends)
        return selections
