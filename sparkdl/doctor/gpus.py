"""Check the GPU of every task slot, and the settings that assign them."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterable, Iterator

from pyspark import SparkContext

from sparkdl._base.devices import ASSIGN, DeviceSlot, import_torch, read_task_address, use_device_slot
from sparkdl.backends.gpus import Gpus, try_device
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.doctor.findings import CheckResult
from sparkdl.doctor.tasks import run_in_spark_tasks
from sparkdl.errors import ConfigError, SparkdlError

CHECK = "GPUs"
MAX_LISTED = 3
MAX_HOST_GPUS = 8
WITHOUT = 'fits with device = "cuda" fail, and those with "auto" train on CPUs'


def check_gpu_scheduling(backend: SparkBackend) -> CheckResult | None:
    """Return an error if the settings for GPUs would leave every job waiting."""
    try:
        backend.gpu_settings.require_progress()
    except ConfigError as error:
        problem, _, remedy = str(error).partition(". ")
        return CheckResult(CHECK, "error", problem, remedy)
    return None


def check_gpus(context: SparkContext, backend: SparkBackend, free_slots: int) -> list[CheckResult]:
    """Try every GPU in a task of its own. A cluster without GPUs gets no result."""
    settings = backend.gpu_settings
    if not backend.may_have_gpus:
        unassigned = CheckResult(CHECK, "warning", "Spark assigns no GPUs to the tasks", ASSIGN)
        return [unassigned] if settings.executor_gpus and not settings.is_local else []
    try:
        with use_device_slot(DeviceSlot()):
            # Dynamic allocation allows no profile, so only a job that fills the slots reaches every GPU.
            gpus = MAX_HOST_GPUS if settings.is_local else backend.count_gpus()
            tasks = free_slots if settings.is_dynamic else min(free_slots, gpus)
            request = backend.request_gpus(tasks)
            probe = request.bind(_inspect_gpu, tasks)
        found = run_in_spark_tasks(context, probe, tasks, barrier=not settings.is_dynamic, profile=request.profile)
    except SparkdlError as error:
        return [CheckResult(CHECK, "warning", " ".join(str(error).split()), "check the executor logs")]
    return [summarize_gpus(dict(found))]


def summarize_gpus(by_place: dict[str, tuple[Gpus, str] | str]) -> CheckResult:
    """Summarize what the tasks have found at each place: a GPU with its software, or a problem."""
    if broken := {place: found for place, found in by_place.items() if isinstance(found, str)}:
        places = ", ".join(sorted(broken)[:MAX_LISTED])
        value = f"{len(broken)} of {len(by_place)} cannot be used ({places}), so {WITHOUT}"
        return CheckResult(CHECK, "warning", value, next(iter(broken.values())))
    kinds = Counter(f"{found[0]} with {found[1]}" for found in by_place.values())
    return CheckResult(CHECK, "ok", "; ".join(f"{count} x {kind}" for kind, count in kinds.items()))


def _inspect_gpu(numbers: Iterable[int]) -> Iterator[tuple[str, tuple[Gpus, str] | str]]:
    (number,) = numbers
    found = try_device("cuda")
    address = read_task_address() or (0 if isinstance(found, str) else number % found.total)
    place = f"GPU {address} of {socket.gethostname()}"
    if isinstance(found, str):
        yield place, found
    else:
        torch = import_torch()
        yield place, (found, f"PyTorch {torch.__version__} and CUDA {torch.version.cuda}")
