"""The last step of a fit: training as planned, and finishing the model."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from sparkdl import nn
from sparkdl._base.logs import inform
from sparkdl._base.sources import Decision, SettingSource
from sparkdl._base.stopping import StopRequest
from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.backends.base import retain_arrays
from sparkdl.columns.text.encoders import drop_fine_tuned_encoder_weights
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.compiled.precision import Precision
from sparkdl.config.settings import flatten_settings
from sparkdl.errors import TrainingError
from sparkdl.fitting.arguments.torch.lightning import count_last_epoch
from sparkdl.fitting.arguments.torch.splitting import separate_rows
from sparkdl.fitting.plan.balance import can_balance, has_large_batches
from sparkdl.fitting.plan.memory import check_training_memory, is_model_divided, measure_demands
from sparkdl.fitting.plan.precision import (
    LONG_FIT_S,
    MIN_TIMED_FIT,
    adopt_precision,
    advise_on_precision,
    choose_precision,
    with_precision,
)
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.plan.workers import choose_task_count
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.fitting.run._collapse import check_loss_cannot_collapse
from sparkdl.fitting.run.devices import claim_devices, format_devices, release_device, summarize_devices
from sparkdl.fitting.run.finishing import FinishedLoop, Finisher, awaits_refit
from sparkdl.fitting.run.growth import FitGrowth
from sparkdl.fitting.run.parents import find_parent
from sparkdl.fitting.shards.dataset import Dataset
from sparkdl.fitting.shards.weights import add_divisor
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.transforms.frozen_int8 import quantize_frozen_weights
from sparkdl.optim.blocks import iter_block_slices
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import check_fit_compatibility, warn_of_dense_updates
from sparkdl.strategies.copies import drop_needless_spreading
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec, TrainingLoop, TrainState
from sparkdl.train.callbacks.base import Callback, Callbacks
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.growth import Growth
from sparkdl.train.interrupt import INTERRUPTED, stop_on_interrupt
from sparkdl.train.step.gradient import drop_cached_shard_workers

log = logging.getLogger(__name__)

MEMORY = SettingSource("the free memory of the hosts", __name__)
MEASURED = SettingSource("reported by the workers", summarize_devices.__module__)
MIN_PARALLEL_BLAS_WORK = 1e9  # forward operations per minibatch below which multithreaded BLAS is slower


class Outcome:
    """The context of a fit. Once there is a model, no interrupt or cancellation loses it.

    Attributes:
        model: The model to keep if the next step is interrupted, and finally the finished model.
        run: The training state.
    """

    model: TrainedModel
    run: TrainState

    def __init__(self, stop: StopRequest) -> None:
        self._stop = stop
        self._signals = ExitStack()

    def begin(self, run: TrainState) -> None:
        """Let an interrupt stop `run`, from now until the context exits."""
        self.run = run
        self._signals.enter_context(stop_on_interrupt(run))

    def keep(self, model: TrainedModel) -> None:
        """Make `model` the result, unless a later call replaces it."""
        self.model = release_device(model)

    def start_stage(self) -> Outcome:
        """Return the context of a further model, whose partial results do not replace this one."""
        return Outcome(self._stop)

    def __enter__(self) -> Outcome:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: object) -> bool:
        self._signals.close()
        if not isinstance(error, Exception | KeyboardInterrupt):
            return False
        self._stop.abort_if_cancelled(error)
        if not (hasattr(self, "model") and self._stop.is_set):
            return False
        inform(log, "the model is trained, but the fit was stopped before it had finished all later steps")
        return True


def train(
    plan: FitPlan, dataset: Dataset, outcome: Outcome, on_start: Callable[[FitSpec, TrainState], None] | None = None
) -> TrainedModel:
    """Train and finish the planned model. The dataset's starting point is used up.

    Raises:
        ConfigError: If the memory does not suffice, or the checkpoint belongs to another run.
        TrainingError: If training fails.
    """
    with regroup(plan, dataset) as (plan, dataset), claim_devices(plan.fit_spec), ExitStack() as stack:
        while (fewer := _reduce_workers_for_memory(plan, dataset)) is not None:
            plan, dataset = stack.enter_context(regroup(fewer, dataset))
        plan.log_departures()
        fit_spec, run, writer = _initialize(plan, dataset)
        stack.enter_context(retain_arrays(dataset.backend, fit_spec.model.constants))
        exact = fit_spec.model
        # Timing, calibration and the verdict also use the int8 matrices, so the workers never need the exact ones.
        fit_spec = _quantize_if_int8(fit_spec, plan.quantized)
        stack.enter_context(retain_arrays(dataset.backend, fit_spec.model.constants))
        if (precision := _resolve_precision(plan, dataset, fit_spec, run.params)) != fit_spec.training.precision:
            fit_spec = with_precision(fit_spec, precision)
            plan = adopt_precision(plan, precision)
            if writer is not None:
                writer.about = {**writer.about, "precision": precision}
        if on_start is not None:
            on_start(replace(fit_spec, model=exact), run)
        Callbacks(plan.callbacks).start_phase("starting the workers")
        outcome.begin(run)
        if _is_driver_idle(plan, dataset) and plan.is_assessed and not awaits_refit(fit_spec.info):
            planned = plan.synchronous or plan.fit_spec
            finisher = plan.finisher.start_early(planned, plan.freeze, dataset.shards, dataset.backend, stack)
            plan = replace(plan, finisher=finisher)
        growth = FitGrowth(plan, dataset, run)
        try:
            first = train_on_shards(
                fit_spec, run, plan.strategy, dataset.shards, dataset.backend, plan.callbacks, writer, growth=growth
            )
        finally:
            growth.withdraw_request()
        if growth.workers != plan.workers:
            plan = plan.with_workers(growth.cluster.strategy, growth.cluster.place(growth.workers))
            dataset = replace(dataset, cluster=replace(dataset.cluster, most=max(dataset.cluster.most, plan.workers)))
        if plan.device is not None and (summary := summarize_devices(run.workers)):
            inform(log, "%s", format_devices(summary), quiet=True)
            plan = replace(plan, decisions=[*plan.decisions, Decision(MEASURED, {"device": summary})])
        first = replace(first, _module=plan.module).with_precision(plan.scoring_precision)
        finish(first, fit_spec, plan, dataset, outcome, writer)
    return outcome.model


def _is_driver_idle(plan: FitPlan, dataset: Dataset) -> bool:
    """Return whether the training loop runs in other processes than the driver's."""
    return dataset.cluster.slots.within != "process" and get_traits(plan.strategy).exchange != "driver"


@contextmanager
def regroup(plan: FitPlan, dataset: Dataset) -> Iterator[tuple[FitPlan, Dataset]]:
    """Give each planned worker a shard. Shards that are replaced are deleted at once."""
    placement = drop_needless_spreading(plan.placement, dataset.shards, dataset.backend)
    if plan.placement == dataset.placement and not placement.spreads_copies:
        yield plan, dataset
        return
    shards = dataset.backend.spread(dataset.shards, placement)
    try:
        dataset.shards.delete()
        final = replace(placement, spreads_copies=False)  # which has been done
        regrouped = replace(plan, fit_spec=plan.fit_spec.with_shard_sizes(shards.info), placement=final)
        yield regrouped, replace(dataset, shards=shards, placement=final)
    finally:
        shards.delete()


def _reduce_workers_for_memory(plan: FitPlan, dataset: Dataset) -> FitPlan | None:
    """Return a plan with up to half the workers removed if a large-batch fit lacks the memory for them, else None."""
    fit_spec = plan.fit_spec
    if fit_spec.update_settings is None or dataset.cluster.is_fixed:
        return None
    _, small_batch = fit_spec.update_settings
    workers = dataset.cluster.round_count(max(small_batch, plan.workers // 2))
    demands = measure_demands(fit_spec, plan.strategy, dataset.shards, dataset.backend, plan.freeze, plan.callbacks)
    if workers >= plan.workers or all(demand.has_headroom(microbatch_size=1) for demand in demands):
        return None
    inform(
        log,
        "the hosts have too little memory for %d workers, so the fit takes %d. Give the executors more memory",
        plan.workers,
        workers,
    )
    fewer = plan.with_workers(plan.strategy, dataset.cluster.place(workers), MEMORY)
    return replace(fewer, reason="more would not fit into memory")


def _initialize(plan: FitPlan, dataset: Dataset) -> tuple[FitSpec, TrainState, CheckpointManager | None]:
    """Check the memory, and initialize or restore the weights."""
    start = dataset.start
    microbatch_size = check_training_memory(
        plan.fit_spec, plan.strategy, dataset.shards, dataset.backend, freeze=plan.freeze, callbacks=plan.callbacks
    )
    values = None if start.plan is None else plan.export_values()
    fit_spec, run, writer = start.initialize_training_state(
        plan.fit_spec, dataset.backend, dataset.lock, plan.freeze, networks=plan.finisher.networks, values=values
    )
    start.release_tensors()
    run.settings = start.settings | flatten_settings(training=fit_spec.training)  # with the planned values
    run.settings["data.valid_fraction"] = float(fit_spec.info.spec.resolved_valid_fraction)
    del run.settings["model.weights"]
    # The settings keep the planned bound, so that a fit on other hosts can resume this one.
    training = replace(fit_spec.training, microbatch_size=microbatch_size)
    return replace(fit_spec, training=training), run, writer


def _quantize_if_int8(fit_spec: FitSpec, known: FrozenParameters | None = None) -> FitSpec:
    if not fit_spec.training.int8:
        return fit_spec
    return replace(fit_spec, model=quantize_frozen_weights(fit_spec.model, known))


def _resolve_precision(plan: FitPlan, dataset: Dataset, fit_spec: FitSpec, params: Array) -> Precision:
    """Replace "auto" by the checkpoint's choice or by the faster precision. Advise a long fit in float32."""
    training = fit_spec.training
    checkpoint = dataset.start.checkpoint
    if plan.device is not None:  # each worker checks bfloat16 itself
        return training.precision
    if training.precision == "auto" and checkpoint is not None and (stored := checkpoint.get_run_metadata("precision")):
        return cast(Precision, stored)
    # The timing sends all weights to each worker.
    if training.dtype != "float32" or is_model_divided(fit_spec, plan.strategy):
        return training.precision
    fit_spec = replace(fit_spec, info=drop_fine_tuned_encoder_weights(fit_spec.info))
    with _limit_blas(fit_spec, dataset.shards, dataset.backend):
        if training.precision == "auto":
            if plan.workload.steps * training.accumulate < MIN_TIMED_FIT:
                return "float32"
            return choose_precision(fit_spec, params, dataset.shards, dataset.backend)
        is_float32 = training.precision == "float32" and not training.int8
        if is_float32 and plan.workload.estimate_fit_s(plan.workers, "rare") > LONG_FIT_S:
            advise_on_precision(fit_spec, params, dataset.shards, dataset.backend)
    return training.precision


def _limit_blas(fit_spec: FitSpec, shards: Shards, backend: Backend) -> AbstractContextManager[None]:
    """Return the context of workers in this process, whose BLAS gets one thread unless more are faster."""
    training = fit_spec.training
    batch_work = training.batch_size * fit_spec.model.net.estimate_cost(fit_spec.model.in_shape).work
    shares_cores = len(shards.handles) > 1
    serial_blas = shares_cores or batch_work < MIN_PARALLEL_BLAS_WORK or training.virtual_workers is not None
    serial_blas = serial_blas and training.device != "cuda"
    return single_threaded_blas() if serial_blas and backend.slots().within == "process" else nullcontext()


def finish(
    model: TrainedModel,
    fit_spec: FitSpec,
    plan: FitPlan,
    dataset: Dataset,
    outcome: Outcome,
    checkpoints: CheckpointManager | None = None,
) -> None:
    """Complete the model that the loop has trained with `fit_spec`, and store the result in `outcome`."""
    replicas = model.history[-1].get("replicas") if len(model.history) else None
    model = replace(model, settings=plan.describe_settings(replicas))
    outcome.keep(replace(model, stop_reason=INTERRUPTED))
    cluster = plan.device.cluster if plan.device else dataset.cluster
    count_tasks = partial(choose_task_count, cluster, plan.workload, plan.workers)
    loop = FinishedLoop(
        plan.synchronous or plan.fit_spec,
        replace(fit_spec, info=drop_fine_tuned_encoder_weights(fit_spec.info)),
        plan.callbacks,
        plan.freeze,
        dataset.shards,
        dataset.backend,
        count_tasks,
        outcome.keep,
        checkpoints,
        dataset.start.checkpoint is not None,
        plan.is_assessed,
        is_model_divided(fit_spec, plan.strategy),
        find_parent(dataset.start.weights),
    )
    finisher = Finisher() if awaits_refit(fit_spec.info) else plan.finisher  # further networks train on all rows
    with claim_devices(fit_spec):
        outcome.keep(finisher.finish(model, loop))


def train_on_shards(
    fit_spec: FitSpec,
    run: TrainState,
    strategy: Strategy,
    shards: Shards,
    backend: Backend,
    callbacks: Sequence[Callback] = (),
    checkpoints: CheckpointManager | None = None,
    *,
    growth: Growth | None = None,
) -> TrainedModel:
    """Train on already materialized data shards until the last epoch. Several fits may share the shards.

    Raises:
        ConfigError: If the strategy does not support the model or a training option.
        TrainingError: If training fails.
    """
    check_fit_compatibility(strategy, fit_spec)
    check_loss_cannot_collapse(fit_spec.model, run.params)
    warn_of_dense_updates(strategy, fit_spec)
    fit_spec = _quantize_if_int8(fit_spec)
    with retain_arrays(backend, fit_spec.model.constants), claim_devices(fit_spec):
        fit_spec = choose_input_recipe(fit_spec.info).prepare_training(fit_spec, run, shards, backend)
        fit_spec = add_divisor(fit_spec, shards, backend)
        fit_spec = replace(
            fit_spec, masks_by_sample=has_large_batches(fit_spec), shared_rows=can_balance(fit_spec, strategy)
        )
        first_step = run.step
        nonfinite = _count_nonfinite(run.params)  # an imported network may have infinite masks
        loop = TrainingLoop(fit_spec, run, callbacks, checkpoints, growth=growth)
        with _limit_blas(fit_spec, shards, backend):
            try:
                strategy.train(loop, shards, backend)
            finally:
                drop_cached_shard_workers(fit_spec)
    if _count_nonfinite(run.params) > nonfinite:
        raise TrainingError(
            f"The trained weights must be finite; after step {run.step}, {_count_nonfinite(run.params):,} of "
            f"{run.params.size:,} are not. Lower the learning rates, or set training.clip_norm."
        )
    model, params = nn.unfreeze(fit_spec.model, run.params)
    model = separate_rows(model, fit_spec)
    metrics = fit_spec.metrics.metrics
    updates = run.step - first_step
    epoch = run.restored_epoch or (None if run.step_in_epoch else run.epoch) or None
    if epoch == run.epoch:  # earlier weights keep the counters of their validation
        params = count_last_epoch(model, params, fit_spec, run.epoch)
    return TrainedModel(
        model, params, fit_spec.info, metrics, run.history, run.stop_reason, loop.profile, updates, saved_epoch=epoch
    )


def _count_nonfinite(params: Array) -> int:
    """Count the NaN and infinite values in blocks, because a partitioned model may exceed the driver's memory."""
    return params.size - sum(int(np.isfinite(params[at]).sum()) for at in iter_block_slices(0, params.size))
