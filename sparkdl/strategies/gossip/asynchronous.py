"""Asynchronous gossip (AD-PSGD): even ranks start exchanges, and odd ranks respond from a background thread."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import CommError, Transport
from sparkdl.comm.gossip.pairwise import BipartitePairing, answer_exchange, notify_averaging_done, start_exchange
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.worker.work_queue import AsyncWorkerTrainer, ServiceThread
from sparkdl.strategies._local_steps import ReplicaSteps, needs_shared_optimizer_state
from sparkdl.strategies.gossip._replica import NO_ROWS, TAG, Replica
from sparkdl.train import PartialResult, StepResult, StepStats


class AsyncGossipTrainer(ReplicaSteps, AsyncWorkerTrainer):
    """Runs asynchronous decentralized SGD (AD-PSGD) on one rank, averaging its weights with random peers.

    Each gradient is computed on a copy of the weights, because a peer may change them during the computation.
    """

    def __init__(self, period: int, bits: int, pairs: BipartitePairing, context: WorkerContext) -> None:
        super().__init__(context)
        rank = context.comm.rank
        size = context.comm.size
        self._period = period
        self._pairs = pairs
        hops = 2 * math.ceil(math.log2(size))  # random pairs may meet again before they meet others
        mixes_state = needs_shared_optimizer_state(context.task, size)
        self._replica = Replica(context, self.allreduce, mixes_state, hops, bits, is_asynchronous=True)
        self._updates = 0
        self._active = pairs.initiates_exchanges(rank)
        self._peers = list(pairs.peers(rank, size))
        context.restore_rank_state(self.per_rank_state())  # otherwise start from the mean in run.params
        self._pair_comm: MeteredTransport | None = None
        self._answering: ServiceThread | None = None
        if size > 1:
            peers = tuple(self._peers) if self._active else ()
            self._pair_comm = MeteredTransport(context.new_group("pairs", [GroupMembership(rank, size, peers)])[0])
        if self._pair_comm is not None and not self._active:
            self._answering = ServiceThread(self._serve_requests, self._pair_comm, "answers")

    def step(self, epoch: int, index: int) -> StepResult:
        result = super().step(epoch, index)
        return result._replace(changed=NO_ROWS) if self._replica.is_sparse else result  # the mean marks the rows

    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        context = self.context
        replica = self._replica
        started = time.perf_counter()
        with replica.lock:
            params = context.run.params if replica.is_sparse else context.run.params.copy()  # `pull_rows` copies
        part, gradient, _ = context.worker.compute_step_gradient(replica, params, epoch, index, self._sums)
        summary = replica.apply(gradient)
        self._updates += 1
        exposed_s = self._average_with_peer() if self._updates % self._period == 0 else 0.0
        context.record_time_breakdown(started, part.data_s, exposed_s)
        return part, summary

    def parameters(self) -> Array:
        """Return the mean of all workers' weights."""
        return self._replica.compute_mean()  # no exchange runs during a collective

    def per_rank_state(self) -> Mapping[str, Array]:
        return self._replica.get_state_arrays()

    def get_recovery_state(self) -> Mapping[str, Array]:
        with self._replica.lock:
            return {name: array.copy() for name, array in self.per_rank_state().items()}

    def collect_epoch_metrics(self) -> dict[str, Any]:
        sent = 0 if self._pair_comm is None else self._pair_comm.sent_bytes
        timings = super().collect_epoch_metrics()
        return timings | self._replica.collect_epoch_metrics(self.parameters(), sent, self._period)

    def close(self, error: BaseException | None = None) -> None:
        if self._pair_comm is not None and error is not None:
            self._pair_comm.abort(f"{type(error).__name__}: {error}")
        if self._pair_comm is not None and self._active:
            with suppress(CommError), self._pair_comm:  # the rank that failed has reported it
                for passive in self._peers:
                    notify_averaging_done(self._pair_comm, passive)
        if self._answering is not None:
            self._answering.close()
        super().close(error)

    def _average_with_peer(self) -> float:
        """Average the model weights with a random odd rank, and return the elapsed seconds.

        Only even ranks start an exchange. On odd ranks, this method does nothing.
        """
        if not self._active or not self._peers or self._pair_comm is None:
            return 0.0
        started = time.perf_counter()
        turn = self._updates // self._period
        passive = self._pairs.draw_partner(turn, self.context.comm.rank, self.context.comm.size)
        assert passive is not None
        start_exchange(self._pair_comm, passive, self._replica.mix, TAG)
        return time.perf_counter() - started

    def _serve_requests(self, transport: Transport) -> None:
        """Answer other ranks' requests to average model weights, until all requesting ranks have disconnected."""
        present = list(self._peers)
        while present:
            rank = transport.wait_any(present)
            assert rank is not None
            present.remove(rank)
            if answer_exchange(transport, rank, self._replica.mix, TAG):
                present.append(rank)  # round-robin for fairness
