"""Partition the training state over ranks, and reassemble it on the driver.

The driver keeps the full state in the layout of a single process. Checkpoints and models therefore do not depend on the
partitioning, and can be resumed with another worker count or strategy.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.distributed.context import BY_RANK
from sparkdl.distributed.driver.coordinator import RankMessage
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.reduce.reduction import MEMORY
from sparkdl.errors import TrainingError
from sparkdl.nn import Layout
from sparkdl.storage.mapped import allocate_spillable_zeros
from sparkdl.train import TrainState

STATES = (MessageKind.STATE, MessageKind.EPOCH)
MEMORIES = f"strategy/{BY_RANK}{MEMORY}"
"""Key prefix of error-feedback residuals, which have shape (replicas, trainable parameters)."""


def is_partitioned_state_key(name: str) -> bool:
    """Return whether the named training state array is split across ranks when the model is.

    This holds for the weights and for the optimizer state, except its step counter.
    """
    return name == "params" or (name.startswith("opt/") and name != "opt/t")  # t counts updates


class ParameterSlice(NamedTuple):
    """A slice of a parameter tensor: `tensor[at]`, or `tensor.reshape(shape)[at]` if a shape is given."""

    at: tuple[Any, ...]
    shape: tuple[int, ...] | None = None

    def slice_tensor(self, whole: Array) -> Array:
        """Return this slice as a view of the full parameter."""
        view: Array = (whole if self.shape is None else whole.reshape(self.shape))[self.at]
        return view


WHOLE = ParameterSlice(())


@dataclass(frozen=True)
class ModelPartition:
    """The subset of the model's parameters that one rank stores.

    Attributes:
        own: Layout of the rank's flat vector.
        whole: Layout of the full model's flat vector.
        slices: The rank's slice of each parameter that it holds only in part.
    """

    own: Layout
    whole: Layout
    slices: Mapping[str, ParameterSlice] = field(default_factory=dict)

    def extract_from_full_vector(self, whole: Array) -> Array:
        """Return a copy of this rank's entries of the full model's parameter or optimizer state vector."""
        own = allocate_spillable_zeros((self._count_local_values(whole),), whole.dtype)
        for local, full in self._iter_local_and_full_views(own, whole):
            local[...] = full
        return own

    def write_into_full_vector(self, own: Array, whole: Array) -> None:
        """Write this rank's entries into the full model's parameter or optimizer state vector, in place.

        `own` holds this rank's entries, and `whole` is the full model's vector.
        """
        if own.shape != (self._count_local_values(whole),) or own.dtype != whole.dtype:
            raise TrainingError(
                f"A worker's model partition must have {self._count_local_values(whole):,} {whole.dtype} values; "
                f"got {own.dtype} of shape {own.shape}."
            )
        for local, full in self._iter_local_and_full_views(own, whole):
            full[...] = local

    def _count_local_values(self, full_vector: Array) -> int:
        return self.own.size if full_vector.size == self.whole.size else self.own.num_trainable

    def _iter_local_and_full_views(self, local_vector: Array, full_vector: Array) -> Iterator[tuple[Array, Array]]:
        """For each parameter on this rank, yield its views in the rank's flat vector and in the full model's.

        Non-trainable buffers are skipped if the vectors hold optimizer state.
        """
        places = {s.name: s for s in self.whole.segments}
        for s in self.own.segments[: None if local_vector.size == self.own.size else len(self.own.trainable_segments)]:
            full = places[s.name]
            view = self.slices.get(s.name, WHOLE).slice_tensor(full_vector[full.start : full.stop].reshape(full.shape))
            yield local_vector[s.start : s.stop].reshape(view.shape), view


@dataclass(frozen=True)
class StatePartitioning:
    """Describes which parameters, with their optimizer state, each rank stores.

    Attributes:
        parts: The distinct subsets of the model's parameters.
        of_rank: For each rank, the index of its subset in `parts`. Data-parallel replicas have the same index.
        rows: With gradient compression, the driver stores the error-feedback residuals as a matrix with one column per
            trainable parameter. This is the row that each rank writes, in the columns of its own parameters only.
    """

    parts: tuple[ModelPartition, ...]
    of_rank: tuple[int, ...]
    rows: tuple[int, ...] = ()

    def iter_partition_arrays(self, partition_index: int, arrays: Mapping[str, Array]) -> Iterator[tuple[str, Array]]:
        """Yield a training state's (name, array) pairs, with only the parameters in `self.parts[partition_index]`."""
        partition = self.parts[partition_index]
        for name, a in arrays.items():
            if is_partitioned_state_key(name):
                yield name, partition.extract_from_full_vector(a)
            elif name.startswith(MEMORIES) and a.shape[1:] == (partition.whole.num_trainable,):
                yield name, np.stack([partition.extract_from_full_vector(row) for row in a])
            else:
                yield name, a

    def merge_into_full_state(self, rank: int, arrays: Mapping[str, Array], whole: dict[str, Array]) -> None:
        """Copy one rank's weights, optimizer state and compression errors into the full model's state, in place."""
        part = self.parts[self.of_rank[rank]]
        for name, a in arrays.items():
            if name.startswith(MEMORIES):
                if name not in whole:
                    whole[name] = np.zeros((max(self.rows) + 1, part.whole.num_trainable), a.dtype)
                part.write_into_full_vector(a, whole[name][self.rows[rank]])
            elif is_partitioned_state_key(name):
                part.write_into_full_vector(a, whole[name])
            else:
                np.copyto(whole[name], a)


class StatePartitionCollector:
    """Reassembles the full training state on the driver when the model is split across ranks.

    Each rank sends its accumulated gradient compression errors. One rank per model partition also sends the weights and
    optimizer state, and rank 0 sends everything else. Two snapshots cannot get mixed, because rank 0 waits for the
    driver to acknowledge each.
    """

    def __init__(self, parts: StatePartitioning, run: TrainState) -> None:
        self._parts, self._run = parts, run
        self._received: dict[int, Mapping[str, Array]] = {}
        self._state: RankMessage | None = None

    def collect_rank_report(self, report: RankMessage) -> RankMessage | None:
        """Collect one rank's part of the training state. Return the full report once complete, otherwise None.

        Reports that carry no training state are returned unchanged.

        The assembled report shares its arrays with the run.
        """
        kind, _, arrays = report.message
        if kind == MessageKind.PART:
            self._received[report.rank] = arrays
        elif kind in STATES:
            self._state = report
        else:
            return report
        if self._state is None or len(self._received) < len(self._parts.of_rank):
            return None
        (rank, message), self._state = self._state, None
        return RankMessage(rank, Message(message.kind, message.data, {**message.arrays, **self._assemble_full_state()}))

    def _assemble_full_state(self) -> dict[str, Array]:
        run = self._run
        whole = {"params": run.params} | {f"opt/{name}": slot for name, slot in run.opt_state.items()}
        while self._received:  # free each partition before copying the next
            self._parts.merge_into_full_state(*self._received.popitem(), whole)
        return whole
