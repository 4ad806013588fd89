"""Where a fit starts: at the seed, at saved weights or at a checkpoint; classes and scaling come with these."""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np

from sparkdl.api.model import described
from sparkdl.api.training.presets import earlier_scale
from sparkdl.backends import Backend
from sparkdl.config.settings import Settings, differences, settings_of
from sparkdl.data import DataInfo, DataSpec, LabelMap, Preparation, TableEncoder
from sparkdl.errors import ConfigError
from sparkdl.inputs import Inputs
from sparkdl.nn import Layout, freeze
from sparkdl.nn.codec import decode_layer
from sparkdl.storage.lock import Lock
from sparkdl.train import Checkpoints, Run, Task
from sparkdl.train.callbacks.monitor import MonitorMode
from sparkdl.train.checkpoint.reader import Checkpoint, newest_checkpoint
from sparkdl.train.checkpoint.warm_start import Grown, SavedWeights, read_weights

__all__ = ["CheckpointPlan", "Start", "find_start", "locked_folder"]

log = logging.getLogger(__name__)

INIT = 0  # purpose of the generator that draws the first weights
SCALING = ("scale", "standardize", "mean", "std")


@dataclass(frozen=True)
class CheckpointPlan:
    """Where and when checkpoints are written (see `train.Checkpoints`), and whether to go on from the newest.

    `resume` "auto" goes on with what was interrupted, on any number of workers, and refuses a folder whose newest
    checkpoint comes from other settings or other data; more epochs than before are no such difference. "never" starts
    anew. The path of a folder of checkpoints goes on from its newest, with whatever settings: classes and scaling stay.
    """

    folder: str
    every_steps: int | None = None
    every_epochs: int | None = 1
    keep_last: int = 2
    keep_best: str | None = None
    mode: MonitorMode = "auto"
    resume: str = "auto"

    def writer(self, backend: Backend, layout: Layout, about: Mapping[str, Any], lock: Lock | None) -> Checkpoints:
        """What writes them."""
        when = (self.every_steps, self.every_epochs, self.keep_last, self.keep_best, self.mode)
        return Checkpoints(backend.files(self.folder), self.folder, layout, *when, about, lock)


@dataclass(frozen=True)
class Start:
    """What a fit goes on from, if anything.

    settings: those of this fit, as `settings_of` has them. same: whether the checkpoint must come from the same
    settings and data. known: what the weights were trained on; its classes and its scaling stay.
    """

    settings: Settings
    plan: CheckpointPlan | None = None
    weights: SavedWeights | None = None
    checkpoint: Checkpoint | None = None
    same: bool = True
    known: DataInfo | None = None

    @property
    def net(self) -> Settings | None:
        """The settings of the network that the weights are of, as far as they are known."""
        if self.checkpoint is not None:
            return self.checkpoint.about("net")  # type: ignore[no-any-return]
        if self.weights is None or self.weights.net is None:
            return None
        try:
            return settings_of(model=decode_layer(self.weights.net))
        except ValueError:  # it has layers of the user's own
            return None

    def spec(self, spec: DataSpec) -> DataSpec:
        """The spec with the scaling of the weights. Errors: ConfigError where it asks for another."""
        if self.known is None:
            return spec
        defaults = {f.name: f.default for f in fields(DataSpec)}
        for name in SCALING:
            old, new = getattr(self.known.spec, name), getattr(spec, name)
            if new not in (old, defaults[name]):
                raise ConfigError(
                    f"data.{name} is {new}, but the weights to start from were trained with {old}. "
                    f"Scaling comes with a model's folder: leave data.{name} out. To scale anew, start from the "
                    "folder's weights.safetensors, which brings weights alone."
                )
        kept = replace(spec, **{name: getattr(self.known.spec, name) for name in SCALING}, **self._targets())
        known = self.known.preprocess
        return replace(kept, columns=known.continued(spec), numbers=None) if isinstance(known, TableEncoder) else kept

    def _targets(self) -> dict[str, Any]:
        """What the weights take the values to predict as, in terms of a DataSpec."""
        assert self.known is not None
        if self.known.labels is not None:
            return {}
        scale = self.known.target_scale or earlier_scale(self.net or {})
        if scale is None:
            return {"standardize_target": False}
        return {"target_mean": scale[0], "target_std": scale[1]}

    def labels(self, classes: Sequence[Any] | None) -> LabelMap | None:
        """The classes of the weights, then new ones; else the given ones, or None to learn them."""
        old = () if self.known is None or self.known.labels is None else self.known.labels.classes
        new = [label for label in classes or () if label not in old]
        return LabelMap((*old, *new), grows=classes is None) if old or new else None

    def preprocess(self, dtype: str) -> Preparation | None:
        """The scaling and the vocabularies of the weights, or None. A checkpoint's net has no room for new values."""
        if self.known is None:
            return None
        known = self.known.preprocess
        if isinstance(known, TableEncoder):
            return replace(known, grows=self.checkpoint is None)
        return replace(known, dtype=dtype)

    def begin(
        self, task: Task, backend: Backend, lock: Lock | None, frozen: Sequence[str] = ()
    ) -> tuple[Task, Run, Checkpoints | None]:
        """The task with parameters frozen as patterns say, the state that it starts in, the writer of its checkpoints.

        Errors: ConfigError where the checkpoint is another run's or a pattern matches nothing, ModelFormatError where
        weights do not fit the net.
        """
        net, info, dtype = settings_of(model=task.model.net), task.info, np.dtype(task.training.dtype)
        if self.checkpoint is not None:
            self.judge([*differences(self.checkpoint.about("net"), net), *_other_rows(self.known, info)])
        params = task.model.init(np.random.default_rng((task.training.seed, INIT)), dtype)
        if self.weights is not None and (frozen or self.checkpoint is None):  # a checkpoint has what is not frozen
            known = described(self.weights.data, self.weights.path) if self.weights.data else None
            self.weights.fill(task.model.layout, params, _grown(known, info))
        if frozen:
            try:
                model, params = freeze(task.model, params, frozen)
            except ValueError as e:
                raise ConfigError(f"model.freeze: {e}") from e
            task = replace(task, model=model)
        layout = task.model.layout
        run = Run(params, task.optimizer.init(params[: layout.num_trainable]), schedule_state=task.schedule.init())
        if self.plan is None:
            return task, run, None
        about = {"settings": self.settings, "net": net, "data": info.to_json(), "resume": self.plan.resume}
        saved = self.plan.writer(backend, layout, about, lock)
        if self.checkpoint is not None:
            saved.restore(run, self.checkpoint, self.same)
            if run.epoch_metrics.shape != task.metrics.zeros().shape:
                run.epoch_metrics = task.metrics.zeros()  # others are asked for since, in the midst of an epoch
        saved.begin(run)
        return task, run, saved

    def judge(self, found: Sequence[str]) -> None:
        """Refuse the checkpoint of a run that differs so; where going on from it is on purpose, tell.

        Errors: ConfigError.
        """
        if not found or self.checkpoint is None or self.plan is None:
            return
        if not self.same:
            log.warning("going on from %s, though %s", self.checkpoint.path, "; ".join(found))
            return
        raise ConfigError(
            f"{self.checkpoint.path} is of another run: {'; '.join(found)}. Choose another checkpoint.folder, or set "
            f'checkpoint.resume = "never" to start anew. To go on from those weights on purpose, set it to '
            f'"{self.plan.folder}".'
        )


def find_start(
    plan: CheckpointPlan | None, weights: str | None, settings: Settings, epochs: int | None, backend: Backend
) -> Start:
    """What a fit of these settings goes on from: a checkpoint, else weights, else nothing.

    epochs: None where they follow from the data.

    Errors: ConfigError where the folder's checkpoint is another run's, ModelFormatError where weights cannot be read.
    """
    if not isinstance(weights, str | None):
        raise ConfigError(f"weights is the folder of a saved model; got a {type(weights).__name__}. Save it first.")
    saved = None if weights is None else read_weights(backend.files(weights), weights)
    if saved is not None and saved.data is None:
        log.info("%s holds weights alone: classes and scaling are those of the new data", saved.path)
    settings = {**settings, "model.weights": None if saved is None else f"weights {saved.crc32:08x}"}
    checkpoint, same = None, True
    if plan is not None and plan.resume != "never":
        checkpoint = newest_checkpoint(backend.files(plan.folder), plan.folder)
        if plan.resume != "auto":
            same = checkpoint is not None and _is_of(checkpoint, plan.resume, settings)
            checkpoint = checkpoint if same else _given(plan.resume, epochs, backend)
    source = checkpoint or saved
    data = None if source is None else source.data
    known = None if source is None or not data else described(data, source.path)
    start = Start(settings, plan, saved, checkpoint, same, known)
    if checkpoint is not None:
        start.judge([*differences(checkpoint.about("settings"), settings), *_too_far(checkpoint, epochs)])
    return start


@contextmanager
def locked_folder(plan: CheckpointPlan | None, backend: Backend) -> Iterator[Lock | None]:
    """While open, no other job writes to the folder of checkpoints. Errors: ConfigError where one does."""
    if plan is None:
        yield None
        return
    path = posixpath.join(plan.folder, ".lock")
    with Lock(backend.files(plan.folder), path, f"checkpoint.folder {plan.folder}") as lock:
        yield lock


def _given(folder: str, epochs: int | None, backend: Backend) -> Checkpoint:
    """The checkpoint that a user wants to go on from."""
    found = newest_checkpoint(backend.files(folder), folder)
    if found is None:
        raise ConfigError(f"checkpoint.resume: there is no checkpoint in {folder}.")
    if epochs is not None and found.state["run"]["epoch"] >= epochs:
        raise ConfigError(
            f"checkpoint.resume: {found.path} has {found.state['run']['epoch']} epochs behind it, and training.epochs, "
            f"which counts them, is {epochs}. Raise it."
        )
    return found


def _is_of(found: Checkpoint, resume: str, settings: Settings) -> bool:
    """Whether it is of a run that went on from `resume` as this one would."""
    return found.about("resume") == resume and not differences(found.about("settings"), settings)


def _too_far(found: Checkpoint, epochs: int | None) -> list[str]:
    run = found.state["run"]
    done = run["epoch"] + (run["step_in_epoch"] > 0)
    return [f"it is in epoch {done}, training.epochs is {epochs}"] if epochs is not None and done > epochs else []


def _other_rows(old: DataInfo | None, new: DataInfo) -> list[str]:
    """How the data differ from what they were."""
    if old is None or old.checksum in ("", new.checksum):
        return []
    rows = [f"{info.train_rows:,} rows to train on and {info.valid_rows:,} to validate" for info in (old, new)]
    return [f"the data were {rows[0]}, are {rows[1] if rows[0] != rows[1] else 'as many others'}"]


def _grown(old: DataInfo | None, new: DataInfo) -> Grown:
    """The classes and the categories' values that the weights do not know."""
    classes, values = (0, 0), frozenset[tuple[int, int]]()
    if old is not None and old.labels is not None and new.labels is not None:
        classes = len(old.labels.classes), len(new.labels.classes)
    if old is not None and isinstance(old.shape, Inputs) and isinstance(new.shape, Inputs):
        pairs = zip(old.shape.parts, new.shape.parts, strict=True)
        values = frozenset((a.size, b.size) for a, b in pairs if b.size > a.size)
    return Grown(classes, values)
