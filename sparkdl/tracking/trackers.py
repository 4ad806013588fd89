"""Base class of experiment trackers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

from sparkdl.api.model import TrainedModel
from sparkdl.train.callbacks.base import Callback


class Tracker(Callback):
    """A callback that also receives the final metrics and model of a training job."""

    @abstractmethod
    def log_final_results(self, figures: Mapping[str, Any], model: TrainedModel) -> None:
        """Record the results of a finished job.

        Args:
            figures: Final metrics by name, such as `test.accuracy`.
            model: The trained model.

        Raises:
            IncompleteError: If the model cannot be logged or registered.
        """
