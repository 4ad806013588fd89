"""The main entry points: train, load and apply models."""

from typing import TYPE_CHECKING

from sparkdl.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from sparkdl.api.model import TrainedModel, load
    from sparkdl.api.training.fit import fit
    from sparkdl.api.training.resume import CheckpointPlan

__all__ = ["CheckpointPlan", "TrainedModel", "fit", "load"]

# Imported lazily, so that a process that only scores does not import the distributed training code.
__getattr__ = make_lazy_getattr(
    __name__,
    {
        "CheckpointPlan": "sparkdl.api.training.resume",
        "TrainedModel": "sparkdl.api.model",
        "fit": "sparkdl.api.training.fit",
        "load": "sparkdl.api.model",
    },
)
