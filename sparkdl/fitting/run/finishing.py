"""What follows the training loop: calibration, the comparison with a baseline, and a recipe's further networks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataInfo
from sparkdl.fitting.run.batch_norm import may_measure_statistics, remeasure_statistics
from sparkdl.fitting.run.parents import Parent, declare_seen, isolate_first_network
from sparkdl.fitting.run.quantiles import calibrate_quantiles
from sparkdl.fitting.run.verdict import add_verdict
from sparkdl.nn.bags import count_bags
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback, EarlyStopping
from sparkdl.train.checkpoint.writer import CheckpointManager


class FinishedLoop(NamedTuple):
    """A fit whose training loop has ended.

    Attributes:
        planned: The `FitSpec` as planned for a single worker, before any parameter was frozen.
        fit_spec: The network and the hyperparameters that the loop actually trained with.
        callbacks: The user's callbacks and the default ones.
        freeze: Patterns of the parameters that are not trained.
        shards: The training and validation rows.
        backend: Runs tasks on the shards.
        count_tasks: Maps a number of additional networks to the number of concurrent tasks that train them.
        keep: Registers the model that the fit returns if the next post-training step is interrupted.
        checkpoints: The writer of the loop's checkpoints, if any.
        is_resumed: Whether the loop has started from a checkpoint.
        is_assessed: Whether the model still needs a calibration and a verdict. An earlier stage may have provided both.
        is_divided: Whether the weights were sharded, so that no worker held the whole model.
        parent: The fine-tuned model, if it has trained on its own validation rows.
    """

    planned: FitSpec
    fit_spec: FitSpec
    callbacks: Sequence[Callback]
    freeze: Sequence[str]
    shards: Shards
    backend: Backend
    count_tasks: Callable[[int], int]
    keep: Callable[[TrainedModel], None]
    checkpoints: CheckpointManager | None
    is_resumed: bool
    is_assessed: bool = True
    is_divided: bool = False
    parent: Parent | None = None


class Finisher:
    """Completes a trained model. A recipe whose models have several networks overrides the defaults."""

    selects: bool = False  # whether the networks are selected from more, as effort = "best" asks

    @property
    def networks(self) -> int:
        """The number of separately trained networks. The training loop trains the first."""
        return 1

    @property
    def jobs(self) -> int:
        """The number of networks that can train concurrently after the first network."""
        return 0

    def export_values(self) -> dict[str, Any]:
        """Return what the rules have chosen for the further networks, as JSON data for a checkpoint."""
        return {}

    def restore_values(self, values: Mapping[str, Any]) -> Finisher:
        """Return the finisher with a checkpoint's result of `export_values`."""
        return self

    def describe(self) -> list[str]:
        """Return phrases for the description of the plan."""
        return []

    def start_early(
        self, planned: FitSpec, freeze: Sequence[str], shards: Shards, backend: Backend, stack: ExitStack
    ) -> Finisher:
        """Start post-training work that can already run on the driver during training. Return the finisher to use.

        The background work ends when `stack` is closed.
        """
        return self

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        """Return the finished model."""
        return assess(model, loop)


def awaits_refit(info: DataInfo) -> bool:
    """Return whether the latest rows validate, so that another model will train on all rows."""
    return info.spec.valid_time is not None and info.valid_rows > 0


def has_converged(reason: str | None, callbacks: Sequence[Callback]) -> bool:
    """Return whether training ran to its end or stopped early. Any other request to stop ends the whole fit."""
    stoppers = [callback for callback in callbacks if isinstance(callback, EarlyStopping)]
    return reason is None or any(callback._stop_reason == reason for callback in stoppers)


def assess(model: TrainedModel, loop: FinishedLoop, *, is_changed: bool = False) -> TrainedModel:
    """Calibrate a model, and compare the model with a baseline. See `add_verdict` for `is_changed`."""
    if not loop.is_assessed:
        is_open = may_measure_statistics(model, loop.fit_spec) and not is_changed
        return remeasure_statistics(model, loop.shards, loop.backend) if is_open else model
    model = calibrate_quantiles(model, loop.fit_spec, loop.shards, loop.backend)
    loop.keep(model)
    compare = partial(
        add_verdict, fit_spec=loop.fit_spec, callbacks=loop.callbacks, shards=loop.shards, backend=loop.backend
    )
    if loop.parent is None or not loop.parent.may_have_seen(model.data):
        return compare(model, is_changed=is_changed, divided=loop.is_divided)
    verdict = compare(isolate_first_network(model), is_changed=True).verdict
    model = replace(model, verdict=verdict and replace(verdict, bags=count_bags(model.model.layout.shapes())))
    return model if loop.parent.has_unseen_split(model.data) else declare_seen(model)
