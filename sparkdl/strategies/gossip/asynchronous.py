"""Asynchronous gossip (AD-PSGD): even ranks start exchanges, and odd ranks respond from a background thread."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from sparkdl._typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import CommError, Transport
from sparkdl.comm.gossip import (
    BipartitePairing,
    consensus_distance,
    notify_averaging_done,
    request_average,
    serve_averaging_request,
)
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import create_reducer
from sparkdl.distributed.worker.work_queue import AsyncWorkerTrainer, ServiceThread
from sparkdl.train import PartialResult, StepStats, StepVector, apply_update

__all__ = ["AsyncGossipTrainer"]


class AsyncGossipTrainer(AsyncWorkerTrainer):
    """Runs asynchronous decentralized SGD (AD-PSGD) on one rank, averaging its weights with random peers.

    Each gradient is computed on a copy of the weights, because a peer may change them during the computation.
    """

    def __init__(self, period: int, pairs: BipartitePairing, context: WorkerContext) -> None:
        super().__init__(context)
        run, rank, size = context.run, context.comm.rank, context.comm.size
        self._period, self._pairs = period, pairs
        self._reducer = create_reducer("auto", context)
        self._sums = StepVector.empty(context.task.model.layout, run.params.dtype)
        self._lock = threading.Lock()
        self._updates = self._sent = 0
        self._active, self._passive = pairs.initiates_exchanges(rank), list(pairs.peers(rank, size))
        context.restore_rank_state(self.per_rank_state())  # otherwise start from the mean in run.params
        self._pair_comm: MeteredTransport | None = None
        self._answering: ServiceThread | None = None
        if size > 1:
            peers = tuple(self._passive) if self._active else ()
            self._pair_comm = MeteredTransport(context.new_group("pairs", [GroupMembership(rank, size, peers)])[0])
        if self._pair_comm is not None and not self._active:
            self._answering = ServiceThread(self._serve_requests, self._pair_comm, "answers")

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        context, started = self.context, time.perf_counter()
        with self._lock:
            params = context.run.params.copy()
        part = context.worker.gradient(params, epoch, index, self._sums)
        with self._lock:
            summary = apply_update(context.task, context.run, self._sums)
        self._updates += 1
        exposed_s = self._average_with_peer() if self._updates % self._period == 0 else 0.0
        context.record_time_breakdown(started, part.data_s, exposed_s)
        return part, summary

    def parameters(self) -> Array:
        """The mean of all workers' weights."""
        mean: Array = self.context.run.params.copy()  # no exchange runs during a collective
        self.allreduce(mean)
        mean /= self.context.comm.size
        return mean

    def reports_skipped_updates(self) -> bool:
        return True

    def per_rank_state(self) -> Mapping[str, Array]:
        slots = {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}
        return {"params": self.context.run.params, **slots}

    def get_recovery_state(self) -> Mapping[str, Array]:
        with self._lock:
            return {name: array.copy() for name, array in self.per_rank_state().items()}

    def collect_epoch_metrics(self) -> dict[str, Any]:
        distance = consensus_distance(self.context.comm, self.context.run.params)
        sent = 0 if self._pair_comm is None else self._pair_comm.sent_bytes
        metrics = super().collect_epoch_metrics() | {
            "consensus_distance": distance,
            "sent_mb": (sent - self._sent) / 1e6,
        }
        self._sent = sent
        return metrics

    def close(self, error: BaseException | None = None) -> None:
        if self._pair_comm is not None and error is not None:
            self._pair_comm.abort(f"{type(error).__name__}: {error}")
        if self._pair_comm is not None and self._active:
            with suppress(CommError), self._pair_comm:  # the rank that failed has reported it
                for passive in self._passive:
                    notify_averaging_done(self._pair_comm, passive)
        if self._answering is not None:
            self._answering.close()
        super().close(error)

    def _average_with_peer(self) -> float:
        """Average the model weights with a random odd rank, and return the elapsed seconds.

        Only even ranks start an exchange. On odd ranks, this method does nothing.
        """
        if not self._active or not self._passive or self._pair_comm is None:
            return 0.0
        started, turn = time.perf_counter(), self._updates // self._period
        passive = self._pairs.draw_partner(turn, self.context.comm.rank, self.context.comm.size)
        assert passive is not None
        request_average(self._pair_comm, passive, self.context.run.params, self._lock)
        return time.perf_counter() - started

    def _serve_requests(self, transport: Transport) -> None:
        """Answer other ranks' requests to average model weights, until all requesting ranks have disconnected."""
        present = list(self._passive)
        while present:
            rank = transport.wait_any(present)
            assert rank is not None
            present.remove(rank)
            if serve_averaging_request(transport, rank, self.context.run.params, self._lock):
                present.append(rank)  # round-robin for fairness
