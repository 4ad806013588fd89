"""Advice for a fit that spends most of its time communicating or in Spark's job overhead."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple, Self

from sparkdl._base.logs import question
from sparkdl.backends.base import TaskSlots
from sparkdl.strategies._local_steps import derive_period
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.local_steps import EXACT_BITS

log = logging.getLogger(__name__)

TIMED_STEPS = 11  # jobs timed to estimate their overhead
MARGIN = 1.3  # by which allreduce's estimated time must be shorter
WARN_AFTER_S = 15.0  # advice about less overhead than this is logged as information


class Remedy(NamedTuple):
    """A setting that would leave only the share `kept` of a fit's overhead, and multiply its computation by `work`."""

    setting: str
    kept: float
    keeps_accuracy: bool = False
    work: float = 1.0


ALLREDUCE = Remedy('strategy = "allreduce"', 0.0, keeps_accuracy=True)


class JobOverheadMonitor:
    """Says once if Spark's overhead takes most of a job's time, and which settings would be faster.

    Args:
        remedies: The faster settings. Without any, nothing is logged.
        slots: How many of a job's tasks run at once.
    """

    def __init__(self, *, remedies: Sequence[Remedy] = (ALLREDUCE,), slots: int = 1) -> None:
        self._remedies = remedies
        self._slots = slots
        self._seconds: list[tuple[float, float]] = []

    @classmethod
    def for_tree_aggregation(cls, fit_spec: FitSpec, workers: int, slots: TaskSlots) -> Self:
        """Create the overhead monitor for tree aggregation, which runs one Spark job per optimizer step."""
        remedies = []
        if fit_spec.training.virtual_workers is None:
            setting = 'strategy = { name = "model_averaging", through = "driver" }'
            remedies.append(Remedy(setting, 1 / derive_period(fit_spec, workers)))
        return cls._create(ALLREDUCE, remedies, workers, slots)

    @classmethod
    def for_rounds(cls, period: int, workers: int, slots: TaskSlots) -> Self:
        """Create the overhead monitor for model averaging through the driver, which runs one Spark job per round."""
        peers = Remedy('strategy.through = "peers"', 0.0, keeps_accuracy=True)
        return cls._create(peers, [Remedy(f"strategy.period = {2 * period}", 0.5)], workers, slots)

    @classmethod
    def _create(cls, with_peers: Remedy, others: Sequence[Remedy], workers: int, slots: TaskSlots) -> Self:
        if slots.tasks is None:  # local workers need no Spark job
            return cls(remedies=())
        concurrent = min(workers, slots.capacity or workers)
        can_connect = concurrent == workers and not slots.unreached
        return cls(remedies=[with_peers, *others] if can_connect else others, slots=concurrent)

    def record_step_time(self, job_s: float, work_s: float, left: int) -> None:
        """Record a job's wall time `job_s` and its tasks' total compute time `work_s`, with `left` jobs remaining."""
        if len(self._seconds) == TIMED_STEPS or not self._remedies:
            return
        self._seconds.append((job_s, work_s / self._slots))
        if len(self._seconds) < TIMED_STEPS:
            return
        job_s, work_s = (median(column) for column in zip(*self._seconds, strict=True))
        overhead_s = (job_s - work_s) * left
        finding = (
            f"A job takes {job_s:.2g} s, of which the workers compute for {work_s:.2g} s. The rest is Spark's overhead "
            f"and will add {overhead_s:.0f} s to this fit."
        )
        _advise(finding, 1 - work_s / job_s, overhead_s, self._remedies)


class CommunicationMonitor:
    """Says once if the ranks spend most of an epoch communicating, and which settings would be faster."""

    def __init__(self, run: TrainState) -> None:
        self._run = run
        self._has_advised = False

    def record_epoch(self, record: Mapping[str, Any], remedies: Sequence[Remedy]) -> None:
        """Examine the history record of a finished epoch."""
        if self._has_advised or self._run.workers is None or len(set(self._run.workers.places)) == 1:
            return  # between the threads of one process, waiting for the interpreter looks like communication
        communication_s = record.get("communication_s", 0.0)
        share = min(1.0, communication_s / max(record["seconds"], 1e-9))
        total_s = communication_s * self._run.epochs
        finding = f"Communication took {100 * share:.0f} % of an epoch, and will take about {total_s:.0f} s in all."
        self._has_advised = _advise(finding, share, total_s, remedies)


def suggest_longer_period(fit_spec: FitSpec, period: int, bits: int, max_period: int) -> list[Remedy]:
    """Suggest twice the period, unless that exceeds `max_period`, above which the batches would not grow."""
    if fit_spec.local_steps.batch_factor > 1 and 2 * period > max_period:
        return []
    turns_exact = bits != EXACT_BITS and not fit_spec.has_default_optimizer  # once the user sets the period too
    return [Remedy(f"strategy.period = {2 * period}" + turns_exact * f" and strategy.bits = {bits}", 0.5)]


def advise_on_local_steps(fit_spec: FitSpec, record: Mapping[str, Any], traffic: float) -> None:
    """Log advice if model averaging or gossip does not speed up the fit, and name a strategy that would.

    Args:
        fit_spec: The fit.
        record: The history record of a typical epoch.
        traffic: The bytes per step relative to allreduce's.
    """
    work = fit_spec.local_steps.epoch_factor
    traffic *= work / (fit_spec.local_steps.batch_factor or 1)
    epoch_s = record["seconds"]
    waiting_s = max(record["waiting_s"])
    # This ignores the fixed costs of allreduce's more frequent steps, hence the margin below.
    allreduce_s = (epoch_s - record["communication_s"]) / work + record["communication_s"] / traffic
    if traffic >= 1:
        question(
            log,
            "Local steps save no traffic here: the fit sends about %.1f times the bytes of allreduce. Set strategy = "
            '"allreduce", or raise strategy.period.',
            traffic,
        )
    elif waiting_s > epoch_s / 2:
        _log_advice(
            f"Workers wait for rank {record['slowest_rank']} for up to {100 * waiting_s / epoch_s:.0f} % of an epoch, "
            'and local steps do not shorten that wait. Set strategy = { name = "gossip", asynchronous = true }.',
            waiting_s * fit_spec.training.epochs,
        )
    elif MARGIN * allreduce_s < epoch_s:
        _log_advice(
            f"The network is fast enough for allreduce: this fit computes {work:.1f} times as much to save "
            f'communication, and would be about {epoch_s / allreduce_s:.1f} times as fast with strategy = "allreduce".',
            (epoch_s - allreduce_s) * fit_spec.training.epochs,
        )


def _log_advice(message: str, lost_s: float) -> None:
    question(log, "%s", message, quiet=lost_s <= WARN_AFTER_S)


def _advise(finding: str, share: float, overhead_s: float, remedies: Sequence[Remedy]) -> bool:
    """Log the finding and the remedies if the overhead's `share` of the time exceeds half. Return whether it does."""
    if share <= 0.5 or not remedies:
        return False
    sentences = [finding]
    for setting, kept, keeps_accuracy, work in remedies:
        speedup = 1 / max((1 - share) * work + share * kept, 1e-3)
        if speedup <= 1:
            continue
        cost = "" if keeps_accuracy else ", at some cost in accuracy"
        sentences.append(f"With {setting}, training would be up to {speedup:.1f} times as fast{cost}.")
    sentences.append("A larger batch_size also helps.")
    _log_advice(" ".join(sentences), overhead_s)
    return True
