"""Training and scoring as users call them."""

from sparkdl.api.model import TrainedModel, load
from sparkdl.api.training.fit import fit
from sparkdl.api.training.resume import CheckpointPlan

__all__ = ["CheckpointPlan", "TrainedModel", "fit", "load"]
