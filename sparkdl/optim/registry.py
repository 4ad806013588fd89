"""Optimizer and schedule classes by configuration name."""

from __future__ import annotations

from sparkdl.optim import schedules
from sparkdl.optim.adadelta import Adadelta
from sparkdl.optim.adagrad import AdaGrad
from sparkdl.optim.adam import Adam, AdamW, Nadam
from sparkdl.optim.base import Optimizer
from sparkdl.optim.layerwise import LAMB, LARS
from sparkdl.optim.muon import Muon
from sparkdl.optim.rmsprop import RMSProp
from sparkdl.optim.sgd import SGD

OPTIMIZERS: dict[str, type[Optimizer]] = {
    "sgd": SGD,
    "adagrad": AdaGrad,
    "adadelta": Adadelta,
    "rmsprop": RMSProp,
    "adam": Adam,
    "adamw": AdamW,
    "nadam": Nadam,
    "lars": LARS,
    "lamb": LAMB,
    "muon": Muon,
}

# WarmUp is not listed, because it wraps one of these schedules.
SCHEDULES: dict[str, type[schedules.Schedule]] = {
    "constant": schedules.ConstantRate,
    "step": schedules.StepDecay,
    "multi_step": schedules.MultiStep,
    "cosine": schedules.Cosine,
    "polynomial": schedules.Polynomial,
    "one_cycle": schedules.OneCycle,
    "on_plateau": schedules.OnPlateau,
}
