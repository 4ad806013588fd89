"""Synchronous gossip steps, in which each rank averages its vector with those of its neighbors."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress import Compressor
from sparkdl.comm.compress.exchange import CompressionTraffic, create_message_rng
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.comm.gossip.base import Topology
from sparkdl.comm.gossip.weights import mixing_weights
from sparkdl.comm.transport.base import Transport, wait_for_all
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.errors import InvalidValueError


def push_sum_average(t: Transport, topology: Topology, vec: Array, weight: float, step: int, tag: int = 0) -> float:
    """Run one step of push-sum gossip averaging on any directed graph (SGP; Assran et al. 2019, arXiv:1811.10792).

    Each rank splits its vector and weight equally between itself and its targets, so vec / weight converges to the
    mean. Compute gradients at vec / weight and apply them to vec.

    Args:
        t: This rank's transport.
        topology: The communication graph.
        vec: Contiguous vector (n,), overwritten with the result.
        weight: This rank's push-sum weight, initially 1.
        step: The gossip step, which selects the graph.
        tag: Message tag, which must match on all ranks.

    Returns:
        The new push-sum weight.
    """
    targets, sources = topology(step, t.rank, t.size)
    share = np.append(vec, vec.dtype.type(weight))
    share /= 1 + len(targets)
    sends = [t.isend(peer, tag, share) for peer in targets]
    total = share.copy()
    for source in sources:
        t.recv_reduce(source, tag, total, "sum")
    wait_for_all(sends)
    vec[...] = total[:-1]
    return float(total[-1])


def init_compressed_gossip_state(
    compressor: Compressor, vec: Array, segments: Sequence[Segment] = ()
) -> CompressorState:
    """Create one rank's initial state for gossip averaging with compression (`compressed_gossip_average`).

    Args:
        compressor: The compression method, such as `TopK()`.
        vec: A vector with the size and dtype to mix.
        segments: The position and shape of each tensor in the vector.

    Returns:
        The compressor's state, plus zeroed estimates of this rank's vector and of its neighborhood's average.
    """
    slots = compressor.init_algorithm_state(vec.size, vec.dtype, segments)
    return slots | {"public": np.zeros_like(vec), "neighbourhood": np.zeros_like(vec)}


def compressed_gossip_average(
    t: Transport,
    topology: Topology,
    compressor: Compressor,
    vec: Array,
    state: CompressorState,
    seed: int,
    step: int,
    rate: float = 1.0,
    tag: int = 0,
) -> CompressionTraffic:
    """Run one step of gossip averaging with compressed messages (CHOCO; Koloskova et al. 2019, arXiv:1902.00340).

    Rank i holds its vector x_i, its neighbors' estimate p_i of that vector, and an estimate s_i of the neighborhood's
    average under the mixing matrix W. It sends q_i = compress(x_i - p_i), then updates p_i += q_i, s_i += sum_j W_ij
    q_j and x_i += rate (s_i - p_i). The mean over all ranks is preserved.

    Args:
        t: This rank's transport.
        topology: A static communication graph.
        compressor: The compression method, such as `TopK()`.
        vec: Contiguous vector (n,), overwritten with the result.
        state: The state from `init_compressed_gossip_state`, updated in place.
        seed: The run's seed.
        step: The gossip step.
        rate: Consensus step size. Lossier compressors need a lower value.
        tag: Message tag, which must match on all ranks.

    Returns:
        The bytes sent, compared with uncompressed gossip.

    Raises:
        ValueError: If the topology is not static.
    """
    if not topology.static:
        raise InvalidValueError(
            f"compressed gossip needs the same neighbours in every step; {topology} changes them. "
            "Use a static topology such as a ring, or turn compression off."
        )
    meter, (targets, sources) = MeteredTransport(t), topology(step, t.rank, t.size)
    own, weights = mixing_weights(topology, step, t.rank, t.size)
    rng = create_message_rng(compressor, seed, step, t.rank)
    message = compressor.encode_without_error_feedback(vec - state["public"], state, rng)
    length = np.array([message.size])
    sends = [meter.isend(peer, tag, part) for peer in targets for part in (length, message)]
    compressor.decode_and_add(state["public"], message)
    compressor.decode_and_add(state["neighbourhood"], message, own)
    for source, weight in zip(sources, weights, strict=True):
        t.recv(source, tag, count := np.empty(1, np.int64))
        t.recv(source, tag, incoming := np.empty(int(count[0]), np.uint8))
        compressor.decode_and_add(state["neighbourhood"], incoming, weight)
    wait_for_all(sends)
    change = state["neighbourhood"] - state["public"]
    change *= rate
    vec += change
    return CompressionTraffic(meter.sent_bytes, len(targets) * vec.nbytes)


def measure_distance_from_mean(vec: Array, mean: Array, average: Callable[[Array], object]) -> float:
    """Return the root mean square distance of the ranks' vectors from their mean. `average` reduces in place."""
    square = np.array([np.linalg.norm(vec - mean) ** 2], np.float64)
    average(square)
    return math.sqrt(square[0])
