"""Recording the arguments that repeat a fit."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from sparkdl._base.codec.location import resolve_path
from sparkdl.data.spec import DataSpec
from sparkdl.defaults.repeating import record_arguments
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.schedulers import PendingSchedule
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.recipes.selection import describe_network, mask_arguments
from sparkdl.nn.imported import get_import_record
from sparkdl.strategies import Auto

UNRECORDED = object()  # an argument that the user must pass again
HINTED = ("ambiguous", "numbers", "standardize", "min_category_count")  # what `FitRequest.possible_codes` can change


def record_call(
    spec: DataSpec, settings: FitSettings, request: FitRequest, plan: FitPlan, start: StartingPoint
) -> dict[str, Any] | None:
    """Record the user's `spec` and `settings`, or return None if the fit depends on more than its arguments."""
    continues_other_run = start.checkpoint is not None and start.plan is not None and start.plan.resume != "auto"
    if request.value_counts is not None or continues_other_run:
        return None
    info = plan.fit_spec.info
    if set(request.possible_codes) & set(info.spec.ambiguous):
        spec = replace(spec, **{name: getattr(info.spec, name) for name in HINTED})
    weights = request.weights
    # A list of layers lacks the weights of an imported network.
    net = describe_network(settings.net) if get_import_record(settings.net) is None else None
    arguments = {
        **vars(settings),
        "net": UNRECORDED if net is None or repr(mask_arguments(net)) != repr(net.args) else net,
        "loss": None if request.module and request.module.own_loss is not None else settings.loss,
        # A PyTorch scheduler needs the optimizer object that it was created for.
        "optimizer": UNRECORDED if isinstance(settings.schedule, PendingSchedule) else settings.optimizer,
        "spec": spec,
        "valid": None if request.valid is None else UNRECORDED,  # rows are never recorded, not even by their path
        "classes": request.classes,
        "strategy": None if request.strategy == Auto() else request.strategy,
        "weights": resolve_path(os.fspath(weights), os.getcwd()) if isinstance(weights, str | os.PathLike) else weights,
        "freeze": request.freeze,
        "workers": plan.workers,
        "backend": request.backend if request.data.spark is None else None,
    }
    return record_arguments(arguments, info.csv)
