"""The training of a night: on from a version's weights, and from its own checkpoints where it was interrupted."""

from __future__ import annotations

import json
import posixpath
import zlib
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl.api import TrainedModel
from sparkdl.api.training.from_config import checkpoint_plan, fit_config
from sparkdl.config import Config, to_dict
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.store import Registry, Version
from sparkdl.lake.run.optimizer_state import OptimizerState, read_slots
from sparkdl.lake.run.phases import Phases
from sparkdl.storage.files import Files
from sparkdl.storage.records import jsonable
from sparkdl.train import INTERRUPTED, Task

__all__ = ["Trained", "forget_work", "train_further"]

WORK = "work"  # folder of the checkpoints of a run that has not ended
OPTIMIZER = "optimizer.safetensors"  # beside a version's model
WEIGHTS = (("data", "features"), ("data", "columns"))  # settings, beside [model], that weights go with
NO_MATTER = ("evaluation", "checks", "registry")  # sections that do not change what is computed


class Trained(NamedTuple):
    """What a night has trained. optimizer: its state, None where the registry does not keep it."""

    model: TrainedModel
    optimizer: OptimizerState | None

    def write(self, files: Files, folder: str) -> None:
        """Write both into a version's folder."""
        self.model.save(posixpath.join(folder, "model"))
        if self.optimizer is not None:
            files.write_bytes(posixpath.join(folder, OPTIMIZER), self.optimizer.to_bytes())


def train_further(
    config: Config, registry: Registry, rows: Any, start: Version | None, manifest: Manifest, phases: Phases
) -> Trained:
    """Train the start's weights, or those that the configuration names, on these rows.

    manifest: what the result will have been trained on. Checkpoints lie in the registry, in a folder that is this run's
    own as long as data and settings are the same.

    Errors: as `fit`; KeyboardInterrupt where Ctrl-C has stopped the training.
    """
    assert config.registry is not None
    optimizer = None
    if config.registry.optimizer_state:
        before = None if start is None else read_slots(registry.files, posixpath.join(start.folder, OPTIMIZER))
        optimizer = OptimizerState(before)

    def known(task: Task) -> None:
        phases.begin("train")
        if optimizer is not None:
            optimizer.know(task)

    phases.begin("read")
    try:
        model = fit_config(
            config,
            rows,
            weights=config.model.weights if start is None else start.model,
            checkpoints=replace(checkpoint_plan(config, _own_folder(config, registry, start, manifest)), resume="auto"),
            callbacks=[phases.progress, *([optimizer] if optimizer else [])],
            on_start=known,
        )
    except (ConfigError, DataError, ModelFormatError) as e:
        if start is not None and _asks_for_other_weights(config, start):
            raise ConfigError(f"{e} Or leave the weights of version {start.name} alone: --anew.") from e
        raise
    if model.stop_reason == INTERRUPTED:
        raise KeyboardInterrupt
    return Trained(model, optimizer)


def _asks_for_other_weights(config: Config, start: Version) -> bool:
    """Whether the network or the features are others than those of a version."""
    before, now = start.about["config"], jsonable(to_dict(config))
    return any(before[section].get(key) != now[section].get(key) for section, key in WEIGHTS) or (
        before["model"] != now["model"]
    )


def forget_work(registry: Registry) -> None:
    """Remove the checkpoints: the version that they led to has been published."""
    registry.files.delete(posixpath.join(registry.root, WORK))


def _own_folder(config: Config, registry: Registry, start: Version | None, manifest: Manifest) -> str:
    """Where this run's checkpoints lie; those of others, which nobody will go on from, are removed."""
    settings = {k: v for k, v in to_dict(config).items() if k not in NO_MATTER}
    ours = json.dumps([start and start.name, manifest.to_json(), settings], sort_keys=True, default=str)
    folder, own = posixpath.join(registry.root, WORK), f"{zlib.crc32(ours.encode()):08x}"
    for name in registry.files.listdir(folder) if registry.files.exists(folder) else ():
        if name != own:
            registry.files.delete(posixpath.join(folder, name))
    return posixpath.join(folder, own)
