"""Summing a device's vector over all ranks: with NCCL if each rank has its own GPU, or else through the transport."""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any, Literal

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from sparkdl._base.devices import AssignedDevice
from sparkdl._base.logs import inform
from sparkdl._base.security import get_security
from sparkdl._base.typing import Array
from sparkdl.comm.collectives import allgatherv
from sparkdl.comm.transport.addresses import iter_network_interfaces, local_address
from sparkdl.comm.transport.base import Transport
from sparkdl.comm.transport.errors import CommError, OperationTimeout, RendezvousError
from sparkdl.comm.transport.options import TransportOptions

log = logging.getLogger(__name__)

Backend = Literal["nccl", "gloo", "transport"]

MAX_IN_FLIGHT = 2  # sums. With many more, the host would block in a full launch queue, and not notice a lost peer
POLL_S = 50e-6
CHECK_S = 0.01  # between looks at the transport, and between the rounds of the setup
REASON_S = 1.0  # how long the transport may take to report why a process group has failed
# PyTorch's watchdog then aborts a failed communicator, but never the process, which may run other tasks.
WATCHDOG_VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
}


class DeviceSum(ABC):
    """Sums vectors on a device over all ranks. It must be used by the thread that uses its transport."""

    name: Backend

    @abstractmethod
    def allreduce(self, vec: Tensor) -> None:
        """Sum a contiguous vector over all ranks, in place and in the order of the current stream."""

    @abstractmethod
    def wait(self, event: torch.cuda.Event | None = None) -> None:
        """Block until the current stream has finished, or has reached `event`. Raise CommError if a rank has failed."""

    def close(self, error: BaseException | None) -> None:  # noqa: B027
        """Release the connections, which aborts unfinished sums. Without an `error`, the ranks must have met before.

        A barrier after the last `wait` suffices: a sum that has ended here may still be running on another rank.
        """


def create_device_sum(
    comm: Transport,
    assigned: AssignedDevice,
    *,
    host_allreduce: Callable[[Array], object],
    options: TransportOptions | None = None,
    backend: Backend | None = None,
) -> DeviceSum:
    """Agree with all ranks on how to sum, and connect. All ranks call this together.

    Args:
        comm: This rank's transport, on which no message may be pending.
        assigned: This rank's device.
        host_allreduce: Sums a NumPy vector over `comm`, in place.
        options: The options with which `comm` was connected.
        backend: Overrides the choice. A process group that cannot be set up is then an error.

    Raises:
        CommError: If a rank fails meanwhile.
    """
    device = torch.device(assigned.name)
    options = options or TransportOptions()
    name = backend or _choose_backend(comm, device, options)
    if name != "transport":
        group, failure = _connect(comm, device, name, options)
        if not failure:
            return _GroupSum(name, group, comm, device, options.operation_timeout_s)
        if backend is not None:
            raise RendezvousError(f"cannot set up {name}: {failure}", rank=comm.rank)
        inform(log, "NCCL cannot be set up, so gradients are summed more slowly, through the hosts: %s", failure)
    return _TransportSum(comm, device, host_allreduce)


class _TransportSum(DeviceSum):
    name = "transport"

    def __init__(self, comm: Transport, device: torch.device, host_allreduce: Callable[[Array], object]) -> None:
        self._comm = comm
        self._device = device
        self._host_allreduce = host_allreduce

    def allreduce(self, vec: Tensor) -> None:
        if self._comm.size == 1:
            return
        if not vec.is_cuda:
            self._host_allreduce(vec.numpy())
            return
        staged = torch.empty(vec.shape, dtype=vec.dtype, pin_memory=True)  # reused by the allocator once it is idle
        self._host_allreduce(staged.copy_(vec).numpy())
        vec.copy_(staged, non_blocking=True)

    def wait(self, event: torch.cuda.Event | None = None) -> None:
        if self._device.type == "cuda":
            (event or torch.cuda.current_stream(self._device)).synchronize()
        _check_peers(self._comm)


class _GroupSum(DeviceSum):
    """Sums with a private process group. The transport's heartbeats tell whether waiting for it is in vain."""

    def __init__(self, name: Backend, group: Any, comm: Transport, device: torch.device, timeout_s: float) -> None:
        self.name = name
        self._group = group
        self._comm = comm
        self._device = device
        self._timeout_s = timeout_s
        self._in_flight: deque[torch.cuda.Event] = deque()

    def allreduce(self, vec: Tensor) -> None:
        if len(self._in_flight) >= MAX_IN_FLIGHT:
            self.wait(self._in_flight.popleft())
        self._run(self._start_sum, vec)

    def wait(self, event: torch.cuda.Event | None = None) -> None:
        if self._device.type == "cuda":
            self._run(self._poll, (event or torch.cuda.current_stream(self._device)).query)
        self._run(self._check_group)

    def close(self, error: BaseException | None) -> None:
        self._in_flight.clear()
        if self._group is None:
            return
        self._group.abort()  # unlike a shutdown, it cannot wait for a lost peer
        held = [self._group]
        self._group = None
        if error is not None and self.name == "gloo":  # its destructor waits for the sums that are still blocked
            threading.Thread(target=held.clear, name="sparkdl-process-group", daemon=True).start()

    def _start_sum(self, vec: Tensor) -> None:
        work = self._group.allreduce([vec])
        if not vec.is_cuda:
            self._poll(work.is_completed)
        work.wait()  # on a GPU, only the stream waits
        if vec.is_cuda:
            self._in_flight.append(torch.cuda.current_stream(self._device).record_event())

    def _poll(self, is_done: Callable[[], bool]) -> None:
        started = checked = time.monotonic()
        while not is_done():
            time.sleep(POLL_S)
            if (now := time.monotonic()) > checked + CHECK_S:
                checked = now
                self._check_group()
                if now > started + self._timeout_s:
                    reason = "timed out, although the other ranks are alive"
                    raise OperationTimeout(reason, rank=self._comm.rank, operation="allreduce", elapsed_s=now - started)

    def _check_group(self) -> None:
        _check_peers(self._comm)
        # If the watchdog aborts a sum, the stream continues with a wrong result.
        if self.name == "nccl" and (state := self._group.get_error().name) != "SUCCESS":
            raise RuntimeError(f"the communicator has the state {state}")

    def _run(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that uses the group. If it fails, abort the group and the peers, and raise CommError."""
        if self._group is None:
            raise CommError(f"the {self.name} group is closed", rank=self._comm.rank)
        try:
            function(*arguments)
        except (CommError, RuntimeError) as error:
            self.close(error)
            deadline = time.monotonic() + (0 if isinstance(error, CommError) else REASON_S)
            while time.monotonic() < deadline:
                _check_peers(self._comm)  # which knows the rank that failed first
                time.sleep(CHECK_S)
            self._comm.abort(str(error))
            if isinstance(error, CommError):
                raise
            raise CommError(f"the {self.name} allreduce failed: {error}", rank=self._comm.rank) from error


def _check_peers(comm: Transport) -> None:
    """Raise CommError if any rank has failed. Ranks relay failures, so one neighbor suffices."""
    if comm.size > 1:
        comm.wait_any([(comm.rank + 1) % comm.size], 0.0)


def _choose_backend(comm: Transport, device: torch.device, options: TransportOptions) -> Backend:
    """Choose NCCL if each rank has its own GPU. NCCL neither encrypts nor keeps to a range of ports."""
    if comm.size == 1:
        return "transport"
    is_allowed = not (options.tls or get_security().encrypts_network or options.port_range)
    is_usable = is_allowed and device.type == "cuda" and dist.is_nccl_available()
    gpus = _allgather_json(comm, str(torch.cuda.get_device_properties(device).uuid) if is_usable else None)
    return "nccl" if all(gpus) and len({*zip(comm.hosts, gpus, strict=True)}) == comm.size else "transport"


def _connect(comm: Transport, device: torch.device, name: Backend, options: TransportOptions) -> tuple[Any, str]:
    """Return this rank's process group, or else the first failure of any rank.

    Each rank's store is in memory. While another thread blocks in creating the group, this one copies the stores' new
    keys to all ranks through the transport, and notices if a rank is lost.
    """
    store = dist.HashStore()
    store.set_timeout(timedelta(seconds=options.connect_timeout_s))
    created: Future[Any] = Future()

    def create() -> None:
        try:
            created.set_result(_create_group(store, comm, device, name, options))
        except Exception as error:
            created.set_exception(error)

    threading.Thread(target=create, name="sparkdl-process-group", daemon=True).start()
    deadline = time.monotonic() + options.operation_timeout_s
    shared = set[str]()
    is_connected = False
    try:
        while not is_connected:
            is_done = bool(wait([created], CHECK_S).done)
            error = created.exception() if is_done else "timed out" if time.monotonic() > deadline else None
            added = {key: store.get(key).hex() for key in store.list_keys() if key not in shared}
            states = _allgather_json(comm, [is_done, error and f"rank {comm.rank}: {error}", added])
            if failure := next((failure for _, failure, _ in states if failure), None):
                return None, failure
            for key, value in (item for _, _, keys in states for item in keys.items()):
                shared.add(key)
                store.set(key, bytes.fromhex(value))
            is_connected = all(done for done, _, _ in states)
        return created.result(), ""
    finally:
        if not is_connected:
            created.add_done_callback(lambda late: late.exception() or late.result().abort())


def _create_group(store: Any, comm: Transport, device: torch.device, name: Backend, options: TransportOptions) -> Any:
    """Create a process group on the transport's interface, and connect it with a first sum."""
    address = local_address(options)
    timeout = timedelta(seconds=options.operation_timeout_s)
    if name == "gloo":
        settings = dist.ProcessGroupGloo._Options()
        settings._devices = [dist.ProcessGroupGloo.create_device(hostname=address)]
        settings._timeout = timeout
        group = dist.ProcessGroupGloo(store, comm.rank, comm.size, settings)
    else:
        os.environ.update(WATCHDOG_VARIABLES)
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")  # or a later sum may block the host to connect
        if interfaces := [interface for interface, own in iter_network_interfaces() if str(own) == address]:
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interfaces[0]}")
        torch.cuda.set_device(device)
        settings = dist.ProcessGroupNCCL.Options()
        settings._timeout = timeout
        group = dist.ProcessGroupNCCL(store, comm.rank, comm.size, settings)
        group.eager_connect_single_device(device)
    count = torch.ones(1, device=device)
    group.allreduce([count]).wait()
    assert count.item() == comm.size
    return group


def _allgather_json(comm: Transport, value: object) -> list[Any]:
    parts = allgatherv(comm, np.frombuffer(json.dumps(value).encode(), np.uint8))
    return [json.loads(part.tobytes()) for part in parts]
