"""Optimizers, learning rate schedules and gradient clipping, operating on flat parameter vectors."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl._base.typing import Segment
    from sparkdl.optim.adadelta import Adadelta
    from sparkdl.optim.adagrad import AdaGrad
    from sparkdl.optim.adam import Adam, AdamW, Nadam
    from sparkdl.optim.base import Optimizer
    from sparkdl.optim.clip import Clip
    from sparkdl.optim.layerwise import LAMB, LARS
    from sparkdl.optim.muon import Muon
    from sparkdl.optim.outer import BMUF, Average, DiLoCo, Elastic, OuterOptimizer, SlowMo
    from sparkdl.optim.rmsprop import RMSProp
    from sparkdl.optim.rule import ElementwiseRule, Rule
    from sparkdl.optim.schedules import (
        ConstantRate,
        Cosine,
        MultiStep,
        OneCycle,
        OnPlateau,
        Polynomial,
        Schedule,
        StepDecay,
        WarmUp,
    )
    from sparkdl.optim.sgd import SGD

export_lazily(__name__)

__all__ = [
    "BMUF",
    "LAMB",
    "LARS",
    "SGD",
    "AdaGrad",
    "Adadelta",
    "Adam",
    "AdamW",
    "Average",
    "Clip",
    "ConstantRate",
    "Cosine",
    "DiLoCo",
    "Elastic",
    "ElementwiseRule",
    "MultiStep",
    "Muon",
    "Nadam",
    "OnPlateau",
    "OneCycle",
    "Optimizer",
    "OuterOptimizer",
    "Polynomial",
    "RMSProp",
    "Rule",
    "Schedule",
    "Segment",
    "SlowMo",
    "StepDecay",
    "WarmUp",
]
