"""Refitting on all rows after validation by time, with the validated epochs, target statistics and calibration."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from sparkdl._base.logs import question
from sparkdl.api.model import TrainedModel
from sparkdl.data.info import get_statistics
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.arguments.torch.lightning import add_step_values
from sparkdl.fitting.arguments.torch.schedulers import DeferredSchedule, record_schedule
from sparkdl.fitting.plan.resume import get_target_scaling
from sparkdl.fitting.plan.training_plan import FitPlan, plan_training
from sparkdl.fitting.run.execution import Outcome, train
from sparkdl.fitting.run.finishing import awaits_refit, has_converged
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.optim import WarmUp
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback, Callbacks
from sparkdl.train.interrupt import INTERRUPTED

log = logging.getLogger(__name__)

FOLDER = "refit"  # within the checkpoint folder


def refit_on_all_rows(request: FitRequest, plan: FitPlan, outcome: Outcome) -> None:
    """Replace `outcome.model` by a model of all rows, if it has left out the latest ones. `plan` has trained it.

    The result has the history, the verdict and the settings of the first stage. An interrupt keeps the first model.
    """
    first = outcome.model
    if not awaits_refit(first.data) or first.stop_reason == INTERRUPTED:
        return
    if not has_converged(first.stop_reason, plan.callbacks):
        question(
            log, "the model has not trained on the latest rows, because training was stopped: %s", first.stop_reason
        )
        return
    outcome.keep(replace(first, stop_reason=INTERRUPTED))
    _announce(plan.callbacks, first)
    request = _request_all_rows(request, first)
    with outcome.start_stage() as stage, read_data(request) as dataset:
        share = (first.saved_epoch or plan.fit_spec.training.epochs) / plan.fit_spec.training.epochs
        final = train(_shorten(request, plan_training(request, dataset), plan, share), dataset, stage)
    if hasattr(stage, "model") and stage.model.stop_reason != INTERRUPTED:
        outcome.keep(combine_stages(first, final))


def _announce(callbacks: Sequence[Callback], first: TrainedModel) -> None:
    rows = first.data.train_rows + first.data.valid_rows
    gap = " and those in the gap" if first.data.spec.valid_gap else ""
    Callbacks(callbacks).start_phase(f"training again on all {rows:,} rows{gap}")


def _request_all_rows(request: FitRequest, first: TrainedModel) -> FitRequest:
    """Return the refit's request: no validation rows, and the target statistics and target scaling of `first`."""
    statistics = get_statistics(first.data)
    spec = replace(request.spec, valid_fraction=0.0)
    if statistics is None:
        spec = replace(spec, target_statistics=False)
    if first.bound_task.calibrates:  # the corrections are in units of the scaled targets
        spec = replace(spec, **get_target_scaling(first.data, {}))
    checkpoints = request.checkpoints
    if checkpoints is not None:
        # A first stage that has trained further outdates the checkpoints of the second.
        resume = "never" if first.updates else "auto"
        folder = f"{checkpoints.folder.rstrip('/')}/{FOLDER}"
        checkpoints = replace(checkpoints, folder=folder, keep_best=None, resume=resume)
    return replace(request, spec=spec, checkpoints=checkpoints, statistics=statistics)


def _shorten(request: FitRequest, plan: FitPlan, first: FitPlan, share: float) -> FitPlan:
    """Return the plan with a share of the first stage's epochs, and without callbacks or a verdict."""

    def limit(fit_spec: FitSpec, validated: FitSpec) -> FitSpec:
        epochs = max(1, round(share * validated.training.epochs))
        schedule = fit_spec.schedule
        if isinstance(schedule, WarmUp):
            schedule = replace(schedule, epochs=schedule.epochs * epochs / fit_spec.training.epochs)
        if isinstance(request.settings.schedule, DeferredSchedule):
            schedule = request.settings.schedule
        shortened = replace(fit_spec, training=replace(fit_spec.training, epochs=epochs), schedule=schedule)
        return add_step_values(request.module, record_schedule(shortened))

    synchronous = plan.synchronous and limit(plan.synchronous, first.synchronous or first.fit_spec)
    fit_spec = limit(plan.fit_spec, first.fit_spec)
    return replace(plan, fit_spec=fit_spec, synchronous=synchronous, callbacks=(), departures=(), is_assessed=False)


def combine_stages(first: TrainedModel, final: TrainedModel) -> TrainedModel:
    """Return the weights and the encodings of `final` with all that the validation of `first` has found."""
    model = replace(final.model, loss=first.model.loss) if first.bound_task.calibrates else final.model
    verdict = first.verdict and replace(first.verdict, is_refitted=True)
    updates = first.updates + final.updates
    # A fit with the returned spec should validate and choose as this one has.
    given = first.data.spec
    spec = replace(final.data.spec, valid_fraction=given.valid_fraction, target_statistics=given.target_statistics)
    data = replace(final.data, spec=spec)
    return replace(first, model=model, params=final.params, data=data, verdict=verdict, updates=updates)
