"""Exclusive use of a device by one thread, with a seeded generator and full float32 precision."""

from __future__ import annotations

import functools
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Literal

import torch

_locks: defaultdict[torch.device, threading.RLock] = defaultdict(threading.RLock)
_generator_states: defaultdict[torch.device, list[torch.Tensor]] = defaultdict(list)  # from before each hold
_precision_lock = threading.Lock()
_precisions: list[list[str]] = []  # one entry per thread in `use_exact_float32`; the first has the program's own


@contextmanager
def hold_device(device: torch.device, seed: int = 0) -> Iterator[None]:
    """Queue work on a device, with noise that follows from `seed`. The program's own generator is left unchanged.

    Ranks may be threads, and PyTorch's dropout draws from one generator per device, so the threads take turns.
    """
    with _locks[device], torch.cuda.device(device) if device.type == "cuda" else nullcontext():
        generator = _get_generator(device)
        _generator_states[device].append(generator.get_state())
        generator.manual_seed(seed)
        try:
            yield
        finally:
            generator.set_state(_generator_states[device].pop())


@contextmanager
def release_device(device: torch.device) -> Iterator[None]:
    """Let other threads use a held device while this one waits for them."""
    generator = _get_generator(device)
    own = generator.get_state()
    generator.set_state(_generator_states[device].pop())
    _locks[device].release()
    try:
        yield
    finally:
        _locks[device].acquire()
        _generator_states[device].append(generator.get_state())
        generator.set_state(own)


@contextmanager
def use_exact_float32() -> Iterator[None]:
    """Keep products of float32 tensors from rounding to TF32, as cuDNN's do by default, until the last thread exits."""
    backends = torch.backends.cuda.matmul, torch.backends.cudnn.conv, torch.backends.cudnn.rnn
    with _precision_lock:
        _precisions.append([backend.fp32_precision for backend in backends])
        for backend in backends:
            backend.fp32_precision = "ieee"
    try:
        yield
    finally:
        with _precision_lock:
            for backend, precision in zip(backends, _precisions.pop(), strict=True):
                backend.fp32_precision = precision


@functools.cache
def get_stream(device: torch.device, purpose: Literal["capture", "copy"]) -> torch.cuda.Stream:
    """Return the same stream for all calls with a purpose, because cuBLAS keeps a workspace for each stream."""
    return torch.cuda.Stream(device)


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
