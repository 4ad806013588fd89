"""Exclusive use of a device by one thread, with a seeded generator and full float32 precision."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch

_locks: defaultdict[torch.device, threading.RLock] = defaultdict(threading.RLock)


@contextmanager
def hold_device(device: torch.device, seed: int = 0) -> Iterator[None]:
    """Queue work on a device, with noise that follows from `seed`. The program's own generator is left unchanged.

    Ranks may be threads, and PyTorch's dropout draws from one generator per device, so the threads take turns.
    """
    with _locks[device], torch.cuda.device(device) if device.type == "cuda" else nullcontext():
        generator = _get_generator(device)
        state = generator.get_state()
        generator.manual_seed(seed)
        try:
            yield
        finally:
            generator.set_state(state)


@contextmanager
def release_device(device: torch.device) -> Iterator[None]:
    """Let other threads use a held device while this one waits for them."""
    state = _get_generator(device).get_state()
    _locks[device].release()
    try:
        yield
    finally:
        _locks[device].acquire()
        _get_generator(device).set_state(state)


@contextmanager
def use_exact_float32() -> Iterator[None]:
    """Keep products of float32 tensors from rounding to TF32, which cuDNN does by default."""
    backends = torch.backends.cuda.matmul, torch.backends.cudnn.conv, torch.backends.cudnn.rnn
    earlier = [backend.fp32_precision for backend in backends]
    for backend in backends:
        backend.fp32_precision = "ieee"
    try:
        yield
    finally:
        for backend, precision in zip(backends, earlier, strict=True):
            backend.fp32_precision = precision


def measure_memory(device: torch.device) -> tuple[int, int]:
    """Return the bytes that this process can still allocate on a device, and the device's size. A CPU counts 1 GiB."""
    if device.type != "cuda":
        return 1 << 30, 1 << 30
    free, total = torch.cuda.mem_get_info(device)
    return free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device), total


def release_memory(device: torch.device) -> None:
    """Return the memory of freed tensors to the driver, for other processes."""
    if device.type == "cuda":
        with _locks[device]:  # not during a capture
            torch.cuda.empty_cache()


def _get_generator(device: torch.device) -> torch.Generator:
    if device.type != "cuda":
        return torch.default_generator
    torch.cuda.init()
    return torch.cuda.default_generators[device.index]
