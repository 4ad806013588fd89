"""Selection of the allreduce algorithm, and compressed reduction with error feedback."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.typing import Array
from sparkdl.backends.base import TaskSlots
from sparkdl.comm import Transport
from sparkdl.comm.chooser import AlgorithmChoice, AllReducer, available_algorithms
from sparkdl.comm.collectives import ALLREDUCE_ALGORITHMS
from sparkdl.comm.compress import Compressor
from sparkdl.comm.compress.exchange import compressed_allreduce
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.distributed.context import WorkerContext
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.layout import ParameterSegment
from sparkdl.train import StepVector
from sparkdl.train.step.divisor import Divisor

HIERARCHICAL = ("hierarchical", "hierarchical_sliced")
NAMES = ("auto", "fastest", *ALLREDUCE_ALGORITHMS, *HIERARCHICAL)
BUDGET_S = 0.3  # time allowed for benchmarking the algorithms
BUDGET_PER_STEP_S = 5e-5  # about what a better choice saves per step if the ranks share a host
MEMORY = "memory/"  # key prefix of compressor state in the per-rank state
FORMAT_1_PREFIX = "compress/"  # the prefix in checkpoint format 1


def check_allreduce_algorithm_name(name: str) -> None:
    """Raise ValueError if `name` is not a known allreduce algorithm."""
    if name not in NAMES:
        raise InvalidValueError(f"algorithm must be one of {', '.join(NAMES)}; got {name!r}.")


def check_algorithm_suits_hosts(name: str, slots: TaskSlots) -> None:
    """Raise ConfigError if a hierarchical algorithm is requested but all ranks share one host."""
    if name in HIERARCHICAL and slots.within != "cluster":
        raise ConfigError(_explain_hierarchical_allreduce_requirements(name, "all workers run on one host"))


def create_reducer(name: str, context: WorkerContext, group: Transport | None = None) -> AllReducer:
    """Create the allreduce implementation for an algorithm name. Collective over `group`, or all ranks.

    The choice that "fastest" makes is stored in the strategy state, so it survives a restart.

    Raises:
        ConfigError: If a hierarchical algorithm does not suit the placement of the ranks.
    """
    comm = context.comm if group is None else group
    if name == "auto":
        return AllReducer(comm, budget_s=_choose_benchmark_budget_s(context), reproducible=True)
    if name in HIERARCHICAL and name not in available_algorithms(RankPlacement.from_host_names(comm.hosts)):
        raise ConfigError(
            _explain_hierarchical_allreduce_requirements(
                name, f"{comm.size} workers run on {len(set(comm.hosts))} of them"
            )
        )
    if name != "fastest":
        return AllReducer(comm, algorithm=name)
    known = context.run.strategy_state.get("table")
    reducer = AllReducer(comm, table=known and [AlgorithmChoice(*row) for row in known])
    context.run.strategy_state["table"] = [list(choice) for choice in reducer.table]
    return reducer


def _explain_hierarchical_allreduce_requirements(algorithm: str, actual_placement: str) -> str:
    return (
        f'strategy.algorithm = "{algorithm}" sums within hosts and then between them: it needs several hosts, and '
        f'several workers on one of them, but {actual_placement}. Use "auto".'
    )


def export_compressor_states(states: Sequence[CompressorState]) -> dict[str, Array]:
    """Merge the compressor states, one per slice of the gradient vector, into one dict of arrays for a checkpoint."""
    return {f"{MEMORY}{k}/{name}": a for k, state in enumerate(states) for name, a in state.items()}


def restore_compressor_states(
    states: Sequence[CompressorState],
    context: WorkerContext,
    residual_rank: int = 0,
    summed_residual_divisor: float = 1,
) -> None:
    """Restore the gradient compressors' state from a checkpoint, in place.

    If the worker count, the sharding or the compressor has changed, rank `residual_rank` receives the sum of all
    error-feedback residuals. Old checkpoints (format 1) store residuals summed over samples, so these are divided by
    `summed_residual_divisor`, the minibatch's total sample weight.
    """
    saved = {name.removeprefix(MEMORY): a for name, a in context.own.items() if name.startswith(MEMORY)}
    for name, a in context.own.items():
        if name.startswith(FORMAT_1_PREFIX):
            name = name.removeprefix(FORMAT_1_PREFIX)
            a = np.asarray(a)
            saved[name if "/" in name else f"0/{name}"] = a / summed_residual_divisor if a.dtype.kind == "f" else a
    slots = {f"{k}/{name}": slot for k, state in enumerate(states) for name, slot in state.items()}
    if {name: a.shape[1:] for name, a in saved.items()} == {name: slot.shape for name, slot in slots.items()} and all(
        len(a) == context.comm.size for a in saved.values()
    ):
        for name, slot in slots.items():
            slot[...] = np.asarray(saved[name][context.comm.rank])
        return
    residuals = [saved[f"{k}/residual"] for k in range(len(saved)) if f"{k}/residual" in saved]
    if residuals and context.comm.rank == residual_rank:
        whole, at = np.concatenate([sum(map(np.asarray, by_rank)) for by_rank in residuals]), 0
        for state in states:
            if "residual" in state:
                size = state["residual"].size
                state["residual"][...] = whole[at : at + size]
                at += size


def shift_segment_offsets_to_zero(segments: Sequence[ParameterSegment]) -> list[ParameterSegment]:
    """Shift the offsets of consecutive tensors in the flat parameter vector so that the first starts at 0."""
    return [s._replace(start=s.start - segments[0].start, stop=s.stop - segments[0].start) for s in segments]


class CompressedGradientSlice(NamedTuple):
    """A slice of the flat gradient vector, with the allreduce that sums it and its gradient compressor's state."""

    where: slice
    reducer: AllReducer
    state: CompressorState


class CompressedGradientReducer:
    """Allreduce of compressed gradients, in which each rank adds its compression error to its next gradient.

    To keep those errors on the same scale in every step, gradients are divided by the minibatch's total sample weight
    before compression. `summed` pairs each allreduce implementation with the consecutive tensors that it sums. Other
    entries are left unchanged.
    """

    def __init__(
        self,
        compressor: Compressor,
        summed: Sequence[tuple[AllReducer, Sequence[ParameterSegment]]],
        dtype: DTypeLike,
        seed: int,
    ) -> None:
        self._compressor, self._seed = compressor, seed
        self._sent = self._dense = 0
        self.pieces: list[CompressedGradientSlice] = []
        for reducer, segments in summed:
            start, stop = (segments[0].start, segments[-1].stop) if segments else (0, 0)
            state = compressor.init(stop - start, dtype, shift_segment_offsets_to_zero(segments))
            self.pieces.append(CompressedGradientSlice(slice(start, stop), reducer, state))

    @property
    def compressor_states(self) -> list[CompressorState]:
        """The compressor state of each gradient range, which a restart must restore."""
        return [piece.state for piece in self.pieces]

    def sum_over_ranks(self, vec: Array, step: int) -> None:
        """Sum `vec` over the ranks, in place. `step` seeds stochastic compressors."""
        for where, reducer, state in self.pieces:
            traffic = compressed_allreduce(
                reducer.transport, self._compressor, vec[where], state, self._seed, step, 0, reducer
            )
            self._sent += traffic.sent
            self._dense += traffic.dense

    def average_gradients(self, sums: StepVector, step: int, *, divisor: Divisor | None = None) -> Array:
        """Average the gradients over all ranks with compression, in place, and return the mean gradient.

        The loss and the total sample weight in `sums` must already be summed over the ranks. If the sample weight is
        zero or the loss is not finite, nothing is sent and the error-feedback residuals do not change.
        """
        if not math.isfinite(sums.loss):
            sums.gradient.fill(np.nan)
        elif sums.sample_weight_sum > 0:
            self.sum_over_ranks(sums.average_gradient_in_place(divisor=divisor), step)
        return sums.gradient

    def collect_traffic_metrics(self) -> dict[str, Any]:
        """Return and reset the megabytes sent and their ratio to an uncompressed ring allreduce."""
        figures = {"sent_mb": self._sent / 1e6, "sent_ratio": self._sent / self._dense if self._dense else 1.0}
        self._sent = self._dense = 0
        return figures


def _choose_benchmark_budget_s(context: WorkerContext) -> float:
    """Return the seconds to spend on timing allreduce algorithms. A short fit on one host cannot win them back."""
    if isinstance(context.comm, InProcessTransport):
        return 0.0
    if len(set(context.comm.hosts)) > 1:
        return BUDGET_S
    return min(BUDGET_S, BUDGET_PER_STEP_S * context.task.total_steps)
