"""Choosing between CPUs and GPUs, and adapting a fit to its device.

Like the worker count, the choice follows from counted work and never from a timing.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from sparkdl._base.devices import Device
from sparkdl._base.logs import inform
from sparkdl._base.sources import SettingSource
from sparkdl.backends import Backend
from sparkdl.backends.gpus import Gpus, find_gpus, may_have_gpus
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.plan.memory import is_model_divided
from sparkdl.fitting.plan.workers import Cluster, WorkerChoice, choose_workers
from sparkdl.fitting.plan.workload import Workload, find_frozen_parameters
from sparkdl.strategies import AllReduce
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec
from sparkdl.train.config import Training
from sparkdl.train.footprint import count_state_vectors

log = logging.getLogger(__name__)

SOURCE = SettingSource("the GPUs and the work of the fit", __name__)
START_S = 5.0  # to import PyTorch, start CUDA and check the step
STEP_S = 5e-4  # the least time of a minibatch
SPEEDUP = 300.0  # of a GPU over one core
LINK_SPEEDUP = 5.0  # of an exchange between the GPUs of a host over one between its processes
FROZEN_BYTES = 2  # of a frozen weight, in bfloat16


class DevicePlan(NamedTuple):
    """A fit on a device: the setting, the devices, the allowed worker counts, the work and the chosen workers."""

    setting: Device
    gpus: Gpus
    cluster: Cluster
    workload: Workload
    workers: WorkerChoice


def plan_device(
    request: FitRequest, fit_spec: FitSpec, cluster: Cluster, workload: Workload, backend: Backend | None
) -> DevicePlan | None:
    """Plan the fit on the device that the user has asked for, or return None if it trains with NumPy.

    Raises:
        ConfigError: If the user has named a device that cannot run the fit.
    """
    setting = request.settings.training.device
    if setting == "cpu" or backend is None:
        return None
    if setting != "auto":
        return _plan_on_gpus(setting, request, fit_spec, cluster, workload, backend)
    cpu_s = workload.estimate_fit_s(choose_workers(cluster, fit_spec, workload).workers, cluster.exchange)
    if cpu_s <= START_S + STEP_S * workload.steps * workload.accumulate or not may_have_gpus(backend):
        return None
    try:
        check_compatibility(cluster.strategy, replace(request.settings.training, device="cuda"))
        plan = _plan_on_gpus("cuda", request, fit_spec, cluster, workload, backend)
    except ConfigError as error:
        inform(log, "training on CPUs, although there are GPUs. %s", error)
        return None
    return plan if START_S + plan.workload.estimate_fit_s(plan.workers.workers, plan.cluster.exchange) < cpu_s else None


def _plan_on_gpus(
    setting: Device, request: FitRequest, fit_spec: FitSpec, cluster: Cluster, workload: Workload, backend: Backend
) -> DevicePlan:
    gpus = find_gpus(backend, setting)
    if not cluster.is_explicit:
        cluster = replace(cluster, most=_count_ranks(cluster, gpus))
    workload = replace(
        workload,
        row_s=workload.row_s / SPEEDUP,
        interpreter_s=STEP_S,
        update_s=workload.update_s / SPEEDUP,
        inference_s=workload.inference_s / SPEEDUP,
        gradient_bytes=workload.gradient_bytes / (LINK_SPEEDUP if cluster.exchange in ("threads", "host") else 1),
        matrix_costs=tuple(round(cost / SPEEDUP) for cost in workload.matrix_costs),
        matrix_bytes=0,
    )
    strategy, workers, reason = choose_workers(cluster, fit_spec, workload)
    if not cluster.is_explicit:
        reason = "one for each device" if workers >= gpus.total else f"the steps are too small for {gpus.total} GPUs"
    if workers > 1 and cluster.is_automatic and cluster.exchange == "threads":
        strategy = AllReduce()  # tree aggregation would take every gradient to the host
    plan = DevicePlan(setting, gpus, cluster, workload, WorkerChoice(strategy, workers, reason))
    _require_gpu_memory(plan, fit_spec, request)
    return plan


def _count_ranks(cluster: Cluster, gpus: Gpus) -> int:
    """Return one rank per GPU, or the next count that the strategy can use."""
    counts = range(min(gpus.total, cluster.most), cluster.most)
    return next((count for count in counts if cluster.count_readers(count)), cluster.most)


def _require_gpu_memory(plan: DevicePlan, fit_spec: FitSpec, request: FitRequest) -> None:
    """Raise ConfigError if the weights and the optimizer state alone exceed a worker's share of a GPU."""
    strategy, workers, _ = plan.workers
    if not plan.gpus.memory_bytes or is_model_divided(fit_spec, strategy):
        return
    layout = fit_spec.model.layout
    frozen = find_frozen_parameters(fit_spec, request.freeze)
    trainable = sum(s.stop - s.start for s in layout.trainable_segments if s.name not in frozen)
    holds_state = get_traits(strategy).state == "replicated" or (plan.cluster.exchange == "threads" and workers == 1)
    vectors = 1 + holds_state * count_state_vectors(fit_spec)
    needed = vectors * trainable * np.dtype(fit_spec.training.dtype).itemsize + FROZEN_BYTES * (layout.size - trainable)
    sharers = -(-workers // plan.gpus.total)
    if needed * sharers > plan.gpus.memory_bytes:
        raise ConfigError(
            f"The weights and the optimizer state of a worker must fit into its GPU; they take {needed / 1e9:.3g} GB, "
            f"and each {plan.gpus} would hold {sharers} of them. Train a smaller network or LoRA adapters, use one "
            'worker per GPU, or set device = "cpu".'
        )


def adapt_to_device(fit_spec: FitSpec, given: Training, plan: DevicePlan) -> FitSpec:
    """Return the fit on its device, without the defaults that only suit CPUs. `given` are the user's options."""
    model = fit_spec.model
    training = replace(fit_spec.training, device=plan.setting)
    if training.int8:
        training = replace(training, int8=False)
    if not (plan.workload.batch_norms or model.net.sampled_table is not None):  # whose results follow the microbatches
        training = replace(training, microbatch_size=given.microbatch_size)
    is_exact = training.dtype != "float32" or get_traits(plan.workers.strategy).is_full_batch
    if plan.setting == "cuda" and given.precision is None and not is_exact:
        training = replace(training, precision="auto")
    return replace(fit_spec, training=training)
