"""The main entry points: train, load and apply models."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.api.model import TrainedModel, load
    from sparkdl.api.training.fit import fit
    from sparkdl.api.training.resume import CheckpointPlan

export_lazily(__name__)

__all__ = ["CheckpointPlan", "TrainedModel", "fit", "load"]
