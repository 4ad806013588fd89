"""Deciding whether a fit is too small to repay compiling its kernels."""

from __future__ import annotations

from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.nn.small_jobs import SMALL_FIT_S, scale_limit
from sparkdl.strategies.traits import get_traits
from sparkdl.train.checkpoint.reader import Checkpoint

USUAL_NETWORKS = 5  # a model with more bags must have smaller ones


def is_small_fit(plan: FitPlan, checkpoint: Checkpoint | None = None) -> bool:
    """Return whether the fit is so small that it uses NumPy instead of compiled kernels.

    A resumed run that began with compiled kernels keeps them. A fit on a device needs none, unless the driver updates
    the weights of several workers.
    """
    if plan.device is not None and (plan.workers == 1 or get_traits(plan.strategy).exchange != "driver"):
        return True
    if checkpoint is not None and checkpoint.state["versions"].get("kernels") != "NumPy":
        return False
    model = plan.fit_spec.model
    training = plan.fit_spec.training
    # NumPy only emulates low precisions, and virtual workers promise equal bits whatever the plan.
    if training.int8 or training.precision == "bfloat16" or training.virtual_workers is not None:
        return False
    seconds = plan.workload.estimate_fit_s(1, "rare") * max(1, plan.finisher.networks / USUAL_NETWORKS)
    return seconds <= scale_limit(SMALL_FIT_S, model.net, model.in_shape)
