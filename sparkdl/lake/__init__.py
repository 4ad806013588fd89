"""Training on a data lake, night after night: what is new there, whether it is sound, and which version serves."""

from typing import TYPE_CHECKING

from sparkdl.lazy import on_first_use

if TYPE_CHECKING:
    from sparkdl.lake.api import retrain, retrain_range
    from sparkdl.lake.registry.store import Promotion, Registry, Version
    from sparkdl.lake.run.runner import Night
    from sparkdl.lake.serving import ServedModel, score_partition

__all__ = [
    "Night",
    "Promotion",
    "Registry",
    "ServedModel",
    "Version",
    "retrain",
    "retrain_range",
    "score_partition",
]

# The checks of new rows run on the executors, and need nothing of what trains and serves.
__getattr__ = on_first_use(
    __name__,
    {
        "Night": "sparkdl.lake.run.runner",
        "Promotion": "sparkdl.lake.registry.store",
        "Registry": "sparkdl.lake.registry.store",
        "ServedModel": "sparkdl.lake.serving",
        "Version": "sparkdl.lake.registry.store",
        "retrain": "sparkdl.lake.api",
        "retrain_range": "sparkdl.lake.api",
        "score_partition": "sparkdl.lake.serving",
    },
)
