"""Chooses the allreduce algorithm for each length, by the cost model with measured parameters and by short trials.

On a network the model would suffice. Where many ranks share few cores it does not: so the cheapest algorithms are also
timed at a few lengths, and the model's times are corrected by how those compare with its predictions.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections.abc import Hashable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._typing import Array
from sparkdl.comm.arena_allreduce import arenas, in_butterfly_order, is_short, zeros
from sparkdl.comm.collectives import ALLREDUCE_ALGORITHMS, SEGMENT_BYTES, AllreduceName, Reduction, allreduce, broadcast
from sparkdl.comm.cost import COSTS, LinkCost, best_segment, hierarchical_cost, shared_cost
from sparkdl.comm.measure import Candidate, measure_link, time_candidates
from sparkdl.comm.schedules import HierarchicalSchedule
from sparkdl.comm.topology import Hosts
from sparkdl.comm.transport.base import Transport
from sparkdl.errors import InvalidValueError

__all__ = ["AllReducer", "Choice", "MeasuredLinks", "algorithms", "candidates", "tabulate", "timed_candidates"]

logger = logging.getLogger(__name__)

LENGTHS = tuple(1 << k for k in range(6, 31))  # bytes for which the table is made
TIMED = 3  # algorithms in a trial
NOISE = 1.1  # a lead that may be chance
FAR = 16  # trials say nothing about vectors of this many times the length of the longest one
CROWDED = 1.5  # messages take that much longer when all ranks are busy: then the sum of all ranks' work matters, and
LEAST_WORK, LEAST_WORK_BYTES = ("star", "tree"), 1 << 20  # the algorithms with least of it are timed up to this length

BUTTERFLIES = ("recursive_doubling", "rabenseifner", "shared")  # the last where its arenas allow it

Times = Mapping[str, Mapping[int, float]]  # name -> bytes -> measured seconds


class Choice(NamedTuple):
    """Vectors of up to `limit` bytes take `algorithm`, with segments of `segment_bytes`."""

    limit: int
    algorithm: str
    segment_bytes: int


class MeasuredLinks(NamedTuple):
    """Links as measured: with all ranks busy, between two while the others rest, and within and between hosts.

    arenas: which ranks share memory, if any do. names: the algorithms that may be chosen; None: all.
    """

    flat: LinkCost
    pair: LinkCost | None = None
    within: LinkCost | None = None
    between: LinkCost | None = None
    arenas: Hosts | None = None
    names: frozenset[str] | None = None


def algorithms(hosts: Hosts) -> dict[str, AllreduceName]:
    """Returns the allreduce algorithms for ranks on these hosts, by name."""
    found = dict(ALLREDUCE_ALGORITHMS)
    if hosts.nested:
        found["hierarchical"] = HierarchicalSchedule(hosts)
        if hosts.leaders > 1:
            found["hierarchical_sliced"] = HierarchicalSchedule(hosts, hosts.leaders)
    return found


def candidates(hosts: Hosts, links: MeasuredLinks, nbytes: int) -> list[Candidate]:
    """Returns all algorithms with the model's time for a vector of `nbytes`, the fastest first."""
    p = len(hosts.groups)
    found = []
    for name, cost in COSTS.items():
        segment = _segment(name, p, nbytes, links.flat)
        found.append(Candidate(name, segment, cost(p, nbytes, links.flat, segment)))
    if links.within and links.between:
        for name in algorithms(hosts).keys() - ALLREDUCE_ALGORITHMS:
            leaders = 1 if name == "hierarchical" else hosts.leaders
            seconds = hierarchical_cost(hosts, nbytes, links.within, links.between, leaders)
            found.append(Candidate(name, SEGMENT_BYTES, seconds))
    if links.arenas:
        within, between = links.within or links.flat, links.between or links.flat
        seconds = shared_cost(links.arenas, nbytes, within, between, is_short(p, nbytes))
        found.append(Candidate("shared", SEGMENT_BYTES, seconds))
    allowed = [e for e in found if links.names is None or e.name in links.names]
    return sorted(allowed, key=lambda e: (e.predicted_s, e.name))


def timed_candidates(hosts: Hosts, links: MeasuredLinks, nbytes: int) -> list[Candidate]:
    """Returns the algorithms to be timed: the fastest by the model, and on crowded cores those with the least work.

    (The model knows ports, but not cores.)
    """
    ranked = candidates(hosts, links, nbytes)
    flat, pair = links.flat, links.pair or links.flat
    crowded = flat.alpha > CROWDED * pair.alpha or flat.beta > CROWDED * pair.beta
    cheap = LEAST_WORK if crowded and nbytes <= LEAST_WORK_BYTES else ()
    return [e for i, e in enumerate(ranked) if i < TIMED or e.name in cheap]


def tabulate(hosts: Hosts, links: MeasuredLinks, times: Times) -> tuple[Choice, ...]:
    """Returns the table of choices, limits ascending: the lowest predicted times, corrected by the trials."""
    far = FAR * max((nbytes for timed in times.values() for nbytes in timed), default=0)
    corrections = _corrections(hosts, links, times, far)
    best = []
    for nbytes in LENGTHS:
        ranked = candidates(hosts, links, nbytes)
        factors = {name: float(np.interp(math.log(nbytes), *curve)) for name, curve in corrections.items()}
        unknown = max([0.0, *factors.values()])  # what was never timed is trusted no more than the worst that was
        seconds = {e: e.predicted_s * math.exp(factors.get(e.name, unknown)) for e in ranked}
        first = min(ranked, key=seconds.__getitem__)
        # The ring loads all links evenly and never changes partners: beyond the trials it is chosen where it seems as
        # good as others that send messages.
        rings = [e for e in ranked if e.name == "ring" and nbytes >= far and seconds[e] <= NOISE * seconds[first]]
        best.append(rings[0] if rings and first.name != "shared" else first)
    rows = []
    for i, (nbytes, candidate) in enumerate(zip(LENGTHS, best, strict=True)):
        last = i + 1 == len(best)
        if last or (candidate.name, candidate.segment_bytes) != (best[i + 1].name, best[i + 1].segment_bytes):
            limit = 1 << 62 if last else int(nbytes * math.sqrt(2))
            rows.append(Choice(limit, candidate.name, candidate.segment_bytes))
    return tuple(rows)


def _corrections(
    hosts: Hosts, links: MeasuredLinks, times: Times, far: int
) -> dict[str, tuple[list[float], list[float]]]:
    """By how much each algorithm was slower in its trials than the model says, against the median of the others.

    {name: (log bytes, log factors)}, to be interpolated. Less than NOISE counts as nothing, and so does everything from
    `far` bytes on: there bytes decide, which the model knows.
    """
    ratios: dict[int, dict[str, float]] = {}
    for name, timed in times.items():
        for nbytes, seconds in timed.items():
            predicted = next(e.predicted_s for e in candidates(hosts, links, nbytes) if e.name == name)
            ratios.setdefault(nbytes, {})[name] = math.log(seconds / predicted)
    curves: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in times}
    for nbytes in sorted(ratios):
        usual = median(ratios[nbytes].values())
        for name, ratio in ratios[nbytes].items():
            behind = ratio - usual
            curves[name][0].append(math.log(nbytes))
            curves[name][1].append(behind if abs(behind) > math.log(NOISE) else 0.0)
    for sizes, factors in curves.values():
        sizes.append(math.log(far))
        factors.append(0.0)
    return curves


def _segment(name: str, p: int, nbytes: int, link: LinkCost) -> int:
    """Bytes of a segment, a power of two, so that neighbouring lengths share a row of the table."""
    if name != "chain":
        return SEGMENT_BYTES
    return 1 << round(math.log2(best_segment(p, nbytes, link)))


class AllReducer:
    """Allreduce over one transport, by the algorithm that suits each length.

    All ranks create it together. Unless `algorithm` names one, they measure the links, time algorithms for up to
    `budget_s` seconds, and use rank 0's table. hosts: the host names in rank order, by default the transport's.
    reproducible: choose among those that add up in one order (see `schedules.halving`), so that the bits of a sum
    depend on the number of ranks alone. table: one that was found before. links: what was measured, if anything.
    """

    def __init__(
        self,
        t: Transport,
        hosts: Sequence[Hashable] | None = None,
        algorithm: str | None = None,
        budget_s: float = 0.5,
        reproducible: bool = False,
        table: Sequence[Choice] | None = None,
    ) -> None:
        self.transport = t
        self.hosts = Hosts.of(t.hosts if hosts is None else hosts)
        if len(self.hosts.groups) != t.size:
            raise InvalidValueError(
                f"hosts must name one host for each of {t.size} ranks; got {len(self.hosts.groups)}"
            )
        self.schedules = algorithms(self.hosts)
        if algorithm is not None and algorithm not in self.schedules:
            known = ", ".join(self.schedules)
            raise InvalidValueError(f"no allreduce algorithm is called {algorithm!r} on these hosts; there are {known}")
        self.links: MeasuredLinks | None = None
        self._free = algorithm is None
        if algorithm is not None or t.size == 1:
            self.table: tuple[Choice, ...] = (Choice(1 << 62, algorithm or "ring", SEGMENT_BYTES),)
        elif table is not None:
            self.table = tuple(table)
        else:
            self.table = self._tune(budget_s, reproducible)
        self._limits = [choice.limit for choice in self.table]

    def choice(self, nbytes: int) -> Choice:
        """Returns the row of the table for a vector of `nbytes`."""
        return self.table[bisect_left(self._limits, nbytes)]

    def allreduce(self, vec: Array, op: Reduction = "sum", tag: int = 0) -> None:
        """Reduces vec (n,) over all ranks, in place.

        If vec is a part of what `zeros` made, it must be the same part on all ranks.
        """
        _, name, segment_bytes = self.choice(vec.nbytes)
        if self._free and not is_short(self.transport.size, vec.nbytes) and self._is_common(vec):
            name = "shared"
        allreduce(self.transport, vec, op, self.schedules[name], segment_bytes, tag)

    def zeros(self, count: int, dtype: DTypeLike = np.float32) -> Array:
        """Returns a vector (count,) of zeros in memory that all ranks of the host can read: it is reduced fastest.

        All ranks call it together, with the same arguments. It is meant for long-lived vectors, since their memory is
        kept until the transport is closed. Where ranks share none it is an ordinary vector.
        """
        return zeros(self.transport, count, np.dtype(dtype))

    def _is_common(self, vec: Array) -> bool:
        """Whether all ranks can read vec where it is: then nothing is faster."""
        arena = self.transport.arena
        return arena is not None and len(arena.members) == self.transport.size and arena.find(vec)[0] >= 0

    def _tune(self, budget_s: float, reproducible: bool) -> tuple[Choice, ...]:
        t, hosts = self.transport, self.hosts
        flat = measure_link(t, [range(t.size)])
        links = MeasuredLinks(flat, flat if t.size == 2 else measure_link(t, [range(2)]))
        if hosts.nested:
            heads = [ranks[0] for ranks in hosts.members]
            links = links._replace(within=measure_link(t, hosts.members), between=measure_link(t, [heads]))
        layout = arenas(t)
        if len(layout.members) < t.size:
            links = links._replace(arenas=layout)
        if reproducible:
            links = links._replace(names=frozenset(BUTTERFLIES if in_butterfly_order(layout) else BUTTERFLIES[:2]))
        self.links = links
        times = time_candidates(t, self.schedules, lambda nbytes: timed_candidates(hosts, links, nbytes), budget_s)
        table = self._agreed(tabulate(hosts, links, times))
        if t.rank == 0:
            _log(t.size, links, table)
        return table

    def _agreed(self, table: tuple[Choice, ...]) -> tuple[Choice, ...]:
        """Rank 0's table."""
        names = list(self.schedules)
        code = np.zeros((len(LENGTHS), 3), np.int64)
        code[: len(table)] = [(c.limit, names.index(c.algorithm), c.segment_bytes) for c in table]
        broadcast(self.transport, code.reshape(-1))
        return tuple(Choice(limit, names[index], segment) for limit, index, segment in code.tolist() if limit)


def _log(size: int, links: MeasuredLinks, table: tuple[Choice, ...]) -> None:
    for name, link in links._asdict().items():
        if isinstance(link, LinkCost):
            figures = link.alpha * 1e6, 1e-9 / link.beta, 1e-9 / link.gamma
            logger.info("%d ranks, %s: alpha %.0f us, 1/beta %.2f GB/s, 1/gamma %.2f GB/s", size, name, *figures)
    for choice in table:
        limit = f"up to {choice.limit} bytes" if choice.limit < 1 << 62 else "beyond"
        logger.info("allreduce %s: %s, segments of %d bytes", limit, choice.algorithm, choice.segment_bytes)
