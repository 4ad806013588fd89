"""Entry point of a worker in a pool: connect to the driver and answer its requests."""

from __future__ import annotations

import os
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import IO, Any

import numpy as np

from sparkdl._base.resources import list_local_dirs
from sparkdl._base.security import inherit_security
from sparkdl._base.typing import Array
from sparkdl.backends.base import BroadcastRef
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.compiled import kernel_status
from sparkdl.data import Placement, ShardHandle, ShardReader
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.distributed.pool import protocol
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.distributed.worker.main import DriverAddress, _report_failure
from sparkdl.errors import TrainingError
from sparkdl.train import FitSpec, PartialResult, ShardWorker
from sparkdl.train.deterministic.virtual_workers import VirtualWorkers
from sparkdl.train.profiling.usage import ResourceUsage
from sparkdl.train.step.gradient import RowAssignment
from sparkdl.train.step.relay import read_block, receive_rows

REPORT_S = 1.0  # interval between reports of resource usage


def run_worker(
    driver: DriverAddress,
    task: BroadcastRef[FitSpec],
    handles: Sequence[ShardHandle],
    shares: int,
    ticket: int,
    own: ShardHandle | None,
) -> None:
    """Serve the driver until the fit ends, and report any failure to it.

    `handles` describes all shards, and `own` is the one that the backend provides on this host, if any.
    """
    inherit_security(driver.security)
    group = driver.group
    identity = RankCredentials.from_job_credentials(
        ticket, protocol.TICKETS + 1, group.job_id, group.attempt, group.secret
    )
    limit = protocol.compute_message_limit(task.value)
    with DriverConnection.connect(
        driver.address, identity, driver.network, schemas=protocol.REQUESTS, max_bytes=limit
    ) as link:
        try:
            with ExitStack() as stack:
                worker = _Worker(task.value, handles, shares, stack)
                if own is not None:
                    worker.open_own_shard(own)
                link.send(MessageKind.HELLO, {"host": socket.gethostname(), "pid": os.getpid(), "parent": os.getppid()})
                next_report = 0.0
                while (request := link.receive()).kind != MessageKind.END:
                    answer = worker.answer(request)
                    if request.kind == protocol.GRADIENT and time.monotonic() >= next_report:
                        next_report = time.monotonic() + REPORT_S
                        link.send(MessageKind.KERNELS, kernel_status()._asdict())
                        link.send(MessageKind.USAGE, worker.build_usage_report())
                    link.send(*answer)
        except BaseException as error:
            _report_failure(link, protocol.TICKETS, error)
            raise


class _Worker:
    """The shards that one worker holds, and the last weights that it received.

    A copied shard is a pair of files without names, so it disappears with the process even if that is killed.
    """

    def __init__(self, fit_spec: FitSpec, handles: Sequence[ShardHandle], shares: int, stack: ExitStack) -> None:
        self._fit_spec = fit_spec
        self._handles = handles
        self._placement = Placement.from_rank_count(len(handles), ranges=shares)
        self._shares = shares
        self._stack = stack
        self._files: dict[tuple[int, int], IO[bytes]] = {}  # by shard, and 0 for training or 1 for validation rows
        self._by_share: dict[int, ShardWorker] = {}
        self._virtual: dict[int, VirtualWorkers] = {}  # by share
        self._arrays: Mapping[str, Array] = {}  # of the current step
        self._started = time.perf_counter()
        self._data_s = self._work_s = 0.0
        self._sent_bytes = 0

    def open_own_shard(self, handle: ShardHandle) -> None:
        """Open the files that the backend provides. They then stay readable even if they are deleted."""
        for number, (piece, expected) in enumerate(zip(handle[1:3], self._handles[handle.part][1:3], strict=True)):
            if (piece.rows, piece.checksum) != (expected.rows, expected.checksum):
                raise TrainingError(
                    f"Shard {handle.part} had to be rebuilt, but the source data has changed since the fit began. "
                    "Train on a snapshot or on a deterministic query."
                )
            try:
                file = open(piece.path or os.devnull, "rb")  # noqa: SIM115
            except FileNotFoundError as e:
                raise ShardMissing(f"Cannot open the shard file {piece.path}: {e}") from e
            self._files[handle.part, number] = self._stack.enter_context(file)
        self._open_shard(handle.part)

    def answer(self, request: Message) -> Message:
        """Carry out a request and return the answer."""
        data = request.data
        if request.kind == protocol.READ:
            chunk = os.pread(self._files[data["shard"], data["file"]].fileno(), protocol.CHUNK_BYTES, data["offset"])
            self._sent_bytes += len(chunk)
            return Message(protocol.READ, {}, {"bytes": np.frombuffer(chunk, np.uint8)})
        if request.kind == protocol.WRITE:
            self._write_chunk(data["shard"], data["file"], data["offset"], request.arrays["bytes"])
            return Message(protocol.WRITE)
        started = time.perf_counter()
        self._arrays = request.arrays or self._arrays
        params = self._arrays["params"]
        share = receive_rows(self._by_share[data["share"]], self._arrays.get("rows"))
        if request.kind == protocol.BLOCK:
            part = PartialResult(read_block(share, data["epoch"], data["step"]), np.empty(0))
        elif request.kind == protocol.VALIDATE:
            part = share.evaluate(params)
        elif (virtual := self._virtual.get(data["share"])) is not None:
            part = virtual.compute_one_gradient(share, params, data["epoch"], data["step"])
        else:
            part = share.gradient(params, data["epoch"], data["step"])
        self._data_s += part.data_s
        self._work_s += time.perf_counter() - started
        self._sent_bytes += part.vec.nbytes
        profile = None if part.profile is None else part.profile.to_dict()
        return Message(request.kind, {"profile": profile}, {"vec": part.vec, "metrics": part.metrics})

    def build_usage_report(self) -> dict[str, Any]:
        """Report the time, memory and network usage since the start."""
        idle_s = time.perf_counter() - self._started - self._work_s
        compute_s = self._work_s - self._data_s
        usage = ResourceUsage.measure_current_process(self._data_s, compute_s, idle_s, self._sent_bytes)
        return usage._asdict() | {"profile": None}

    def _write_chunk(self, shard: int, number: int, offset: int, chunk: Array) -> None:
        """Store a piece of a copied file. A short piece ends the file, and the validation file ends the shard."""
        if (shard, number) not in self._files:
            disks = list_local_dirs()
            created = tempfile.TemporaryFile(dir=disks[shard % len(disks)])  # noqa: SIM115
            self._files[shard, number] = self._stack.enter_context(created)
        file = self._files[shard, number]
        file.seek(offset)
        file.write(chunk.data)
        file.truncate()  # an interrupted copy starts again
        if number == 1 and chunk.size < protocol.CHUNK_BYTES:
            self._open_shard(shard)

    def _open_shard(self, shard: int) -> None:
        """Verify a shard's files against their checksums, and prepare to compute its shares."""
        fit_spec = self._fit_spec
        handle = self._handles[shard]
        train, valid = (f"/dev/fd/{self._files[shard, number].fileno()}" for number in range(2))
        handle = handle._replace(train=handle.train._replace(path=train), valid=handle.valid._replace(path=valid))
        whole = ShardWorker(fit_spec, ShardReader(handle, fit_spec.info))
        self._stack.callback(whole.close)
        ranges = whole.reader.slice_by_hash_range(self._shares)
        shares = self._placement.get_hash_ranges(shard)
        if fit_spec.training.virtual_workers is not None:
            virtual = VirtualWorkers(whole)
            self._virtual |= dict.fromkeys(shares, virtual)
            workers = virtual._workers
        else:
            workers = [ShardWorker(fit_spec, whole.reader, RowAssignment(i, *ranges[i])) for i in shares]
            for worker in workers:
                worker.threads = whole.threads  # the shares take turns, so each may use all cores
        self._by_share |= {worker.share.number: worker for worker in workers}
