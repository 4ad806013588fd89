"""One rank's model in gossip: its local step, its exchanges with peers, and the mean over all ranks.

Two ranks exchange a row of a sparse embedding table only while a change of that row is spreading. A change spreads for
as many exchanges as the graph needs to even it out. If the graph reaches the exact mean, as the default does for 2^k
ranks, the result therefore equals that of exchanging whole tables. Otherwise a small difference stays until the row's
next change.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgatherv
from sparkdl.comm.compress.cast import pack_bfloat16, unpack_bfloat16
from sparkdl.defaults.local_steps import EXACT_BITS
from sparkdl.distributed.context import WorkerContext
from sparkdl.strategies._local_steps import adapt_to_replicas
from sparkdl.train import EmbeddingWorkingSet, StepStats
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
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

    Attributes:
        vectors: What an exchange mixes.
        lock: Guards `vectors`.
        is_rounded: Whether exchanges are in bfloat16.
    """

    def __init__(
        self,
        context: WorkerContext,
        allreduce: Callable[[Array], None],
        mixes_optimizer_state: bool,
        hops: int | None,
        bits: int = EXACT_BITS,
    ) -> None:
        run = context.run
        tables = context.task.sparse_embeddings
        self._context = context
        self._allreduce = allreduce
        self._task = adapt_to_replicas(context.task, context.comm.size)
        slots = [slot for _, slot in sorted(without_average(run.opt_state).items()) if slot.dtype.kind == "f"]
        self.vectors = [run.params, *slots] if mixes_optimizer_state else [run.params]
        self.lock = threading.Lock()
        self.is_rounded = bits != EXACT_BITS
        self._mean = run.params.copy()
        self._mean_step: int | None = None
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
            return gradient._replace(params=None).apply(self._task, self._context.run)

    def mix(self, t: Transport, targets: Sequence[int], weights: Mapping[int, float]) -> None:
        """Send this rank's vectors to `targets`, and move them toward those of each source by its weight, in place.

        For the weights, both sides use the values that they have sent. Two ranks that mix with each other therefore
        change by opposite amounts, even if they train meanwhile, and rounding the messages does not change the mean.
        """
        selections = self._agree_on_rows(t, sorted({*targets, *weights}), list(weights))
        with self.lock:
            own = {peer: self._gather(working) for peer, working in selections.items()}
        sends = [t.isend(peer, TAG, own[peer]) for peer in targets]
        for source, weight in weights.items():
            t.recv(source, TAG, theirs := np.empty_like(own[source]))
            values, sent = map(self._unpack, (theirs, own[source]))
            with self.lock:
                self._move_toward(selections[source], values, sent, weight)
        for send in sends:
            send.wait()

    def compute_mean(self, weight: float = 1.0) -> Array:
        """Return the mean of all ranks' weights, each times its `weight`. All ranks must call this between steps.

        The lag of the moving average is linear in the updates, so each rank's lag is replaced by their mean too.
        """
        context = self._context
        run = context.run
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

    def measure_consensus_distance(self, mean: Array) -> float:
        """Return the root mean square distance of the ranks' weights from their mean. All ranks must call this."""
        square = np.array([np.linalg.norm(self.vectors[0] - mean) ** 2], np.float64)
        return math.sqrt(self._average_over_ranks(square)[0])

    def _average_over_ranks(self, vec: Array) -> Array:
        self._allreduce(vec)
        vec /= self._context.comm.size
        return vec

    def _agree_on_rows(
        self, t: Transport, peers: Sequence[int], sources: Sequence[int]
    ) -> dict[int, EmbeddingWorkingSet | None]:
        """Select for each peer the rows that are spreading from either side, and count one hop for those rows."""
        if self._nothing is None:
            return dict.fromkeys(peers)
        with self.lock:
            rows = np.flatnonzero(self._hops_left)
            self._hops_left[rows] -= 1
            own = np.concatenate([rows, self._hops_left[rows]])
        length = np.array([own.size])
        sends = [t.isend(peer, TAG, part) for peer in peers for part in (length, own)]
        selections: dict[int, EmbeddingWorkingSet | None] = {}
        for peer in peers:
            t.recv(peer, TAG, count := np.empty(1, np.int64))
            t.recv(peer, TAG, message := np.empty(count[0], np.int64))
            their_rows, hops_left = np.split(message, 2)
            selections[peer] = self._nothing.union_with_rows([rows, their_rows])
            if peer in sources:
                with self.lock:
                    self._hops_left[their_rows] = np.maximum(self._hops_left[their_rows], hops_left)
        for send in sends:
            send.wait()
        return selections

    def _gather(self, working: EmbeddingWorkingSet | None) -> Array:
        """Return a message with the replica's vectors, or with the part of each that `working` selects."""
        parts = self.vectors if working is None else [working.gather_from_full_vector(vec) for vec in self.vectors]
        values = np.concatenate(parts)
        return pack_bfloat16(values) if self.is_rounded else values

    def _unpack(self, message: Array) -> Array:
        return unpack_bfloat16(message).astype(self.vectors[0].dtype, copy=False) if self.is_rounded else message

    def _move_toward(self, working: EmbeddingWorkingSet | None, theirs: Array, sent: Array, weight: float) -> None:
        """Move the replica's vectors toward a peer's, in place. `theirs` and `sent` have the layout of `_gather`."""
        start = 0
        for vec in self.vectors:
            part = vec if working is None else working.gather_from_full_vector(vec)
            at = slice(start, start + part.size)
            # The optimizer state may have decayed since it was sent, and a second moment must not become negative.
            theirs[at] -= sent[at] if start == 0 else part
            theirs[at] *= weight
            part += theirs[at]
            start = at.stop
            if working is not None:
                working.scatter_into_full_vector(part, vec)
        if working is not None:
            self._is_changed[working.rows] = True
