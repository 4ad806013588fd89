"""The finished networks of an interrupted fit, as the files `networks/NN.safetensors` of its checkpoint folder."""

from __future__ import annotations

import hashlib
import json
import logging
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.config.settings import describe_hyperparameter_changes
from sparkdl.storage.tensors import from_safetensors, read_metadata, to_safetensors
from sparkdl.train.checkpoint.writer import CheckpointManager

log = logging.getLogger(__name__)


class TrainedNetwork(NamedTuple):
    """A network's parameters, the epoch that they are from, and the updates that this fit has spent on them."""

    params: Array
    epoch: int
    updates: int

    @property
    def has_diverged(self) -> bool:
        """Whether the network diverged in training. Such a network is stored with NaN for all parameters."""
        return bool(np.isnan(self.params).all())


@dataclass(frozen=True)
class NetworkFiles:
    """Checkpoints of finished networks. A file that is corrupt or belongs to another run counts as missing.

    Attributes:
        checkpoints: The writer of the fit's checkpoints.
        run: JSON values that determine all networks, such as the hyperparameters and the checksum of the rows.
        is_resumed: Whether the fit may use earlier files.
    """

    checkpoints: CheckpointManager
    run: Sequence[Any]
    is_resumed: bool

    def read(self, number: int, job: object) -> TrainedNetwork | None:
        """Return the checkpointed network of a training job, or None if the network must be trained."""
        if not self.is_resumed:
            return None
        try:
            data = self.checkpoints.files.read_bytes(self._locate(number))
            tensors = from_safetensors(data)
            network = TrainedNetwork(tensors["params"], int(tensors["epoch"].item()), 0)
            metadata = read_metadata(data)
            run = json.loads(metadata.get("run", "null")) or self.run  # a file may hold only the digest
        except OSError, KeyError, ValueError:
            return None
        is_intact = metadata.get("digest") == _compute_digest(run, job, network)
        return network if is_intact and not any(map(_differs, run, self.run)) else None

    def write(self, number: int, job: object, network: TrainedNetwork) -> None:
        """Store the network of a job. As with a checkpoint, a failure is only logged."""
        lock = self.checkpoints.lock
        if lock is not None and lock.lost:
            return
        tensors = {"params": network.params, "epoch": np.array([network.epoch])}
        metadata = {"digest": _compute_digest(self.run, job, network), "run": json.dumps(self.run)}
        data = to_safetensors(tensors, metadata=metadata)
        try:
            self.checkpoints.files.write_bytes(self._locate(number), data)
        except OSError as e:
            inform(log, "%s could not be written; training continues without it: %s", self._locate(number), e)

    def _locate(self, number: int) -> str:
        return posixpath.join(self.checkpoints.folder, "networks", f"{number:02d}.safetensors")


def _compute_digest(run: object, job: object, network: TrainedNetwork) -> str:
    description = json.dumps([run, job, network.epoch], sort_keys=True)
    return hashlib.sha256(description.encode() + network.params.tobytes()).hexdigest()


def _differs(stored: Any, now: Any) -> bool:
    """Return whether a stored setting differs from its current value, ignoring keys that the stored run lacks."""
    return bool(describe_hyperparameter_changes(stored, now) if isinstance(now, dict) else stored != now)
