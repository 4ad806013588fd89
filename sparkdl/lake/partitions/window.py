"""Which partitions a night trains on, replays and judges on: pure functions of two manifests."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sparkdl.config.retraining import EvaluationConfig, WindowConfig
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Changes, Manifest

__all__ = ["Window", "plan_window"]

OLDER = 10  # partitions on which forgetting is watched


@dataclass(frozen=True)
class Window:
    """Values of partitions, in order, by what a night does with them.

    train: read whole, save for the share of rows that is never trained on. fresh: those of them that no version has
    seen as they are now; the rest is `lookback`. replay: older ones, of which a share of the rows is trained on again.
    holdout: trained on by neither version, and judged on. older: a few of the partitions that are not trained on whole,
    whose rows that are never trained on show what was forgotten. changes: since the version in service was trained.
    late: the fresh ones that are new, and older than some that it was trained on. known: those to judge on that either
    version was trained on after all; of them only rows count that no version is ever trained on.
    """

    train: tuple[str, ...]
    fresh: tuple[str, ...]
    replay: tuple[str, ...]
    holdout: tuple[str, ...]
    older: tuple[str, ...]
    changes: Changes
    late: tuple[str, ...] = ()
    known: tuple[str, ...] = ()

    def __str__(self) -> str:
        replay = f", replay a share of {_span(self.replay)}" if self.replay else ""
        return f"train on {_span(self.train)}{replay}, judge on {_span(self.holdout)}"

    @property
    def notices(self) -> tuple[str, ...]:
        """A sentence for each way in which the lake's past is not as it was."""
        _, changed, removed = self.changes
        told = (
            ("{} came late.", self.late),
            ("{} changed since the version in service was trained, and counts as new.", changed),
            ("{} is gone. The version in service was trained on it, and what it has learnt there stays.", removed),
        )
        return tuple(text.format(_listed(values)) for text, values in told if values)


def plan_window(
    config: WindowConfig,
    evaluation: EvaluationConfig,
    seen: Manifest,
    champion: Manifest | None,
    rival: Manifest | None = None,
) -> Window:
    """Returns the window of a night on which the source holds `seen`.

    champion: what the version in service was trained on, cumulative over its ancestors; None for the first version.
    rival: the same of the version to be replaced, where training goes on from another one, or anew.

    Errors: DataError where there is nothing new to train on.
    """
    changes = seen.against(champion)
    known = () if champion is None else champion.values
    if known and config.first:  # what the first version was not given is no news
        changes = changes._replace(new=tuple(v for v in changes.new if seen.order(v) >= seen.order(known[0])))
    held = _latest(changes.new, evaluation.holdout)
    fresh = sorted((*(v for v in changes.new if v not in held), *changes.changed), key=seen.order)
    if champion is None and config.first:
        fresh = [*_latest(fresh, config.first)]
    if not fresh:
        raise DataError(_nothing(seen, champion, held))
    trained, now = {*known}, {*fresh}
    old = [value for value in seen.values if value in trained and value not in now]
    again = _latest(old, config.lookback)
    rest = tuple(value for value in old if value not in again)
    replay, older = rest if config.replay else (), _spread(rest) if evaluation.share else ()
    train = tuple(sorted((*fresh, *again), key=seen.order))
    late = tuple(v for v in fresh if v in changes.new and known and seen.order(v) < seen.order(known[-1]))
    holdout, both = held or tuple(fresh), {*train, *replay, *known, *(() if rival is None else rival.values)}
    judged = tuple(v for v in holdout if v in both)
    if judged == holdout and not evaluation.share:
        raise DataError(
            f"{_span(holdout)} would be all to judge on, and a version was trained on it. Wait for a new one, or let "
            "evaluation.share hold out rows of every partition."
        )
    return Window(train, tuple(fresh), replay, holdout, older, changes, late, judged)


def _latest(values: Sequence[str], count: int) -> tuple[str, ...]:
    """The last ones, so many at most."""
    return tuple(values[max(0, len(values) - count) :])


def _spread(values: tuple[str, ...]) -> tuple[str, ...]:
    """At most OLDER of the values, evenly spread."""
    count = min(OLDER, len(values))
    return tuple(values[(2 * i + 1) * len(values) // (2 * count)] for i in range(count))


def _nothing(seen: Manifest, champion: Manifest | None, held: tuple[str, ...]) -> str:
    """Why there is nothing to train on, and what helps."""
    until = "" if seen.until is None else f" up to {seen.until}"
    if not seen.partitions:
        return f"the lake holds no partition{until}. Check lake.path, lake.partition and the date."
    kept = f", of which {_span(held)} {'is' if len(held) == 1 else 'are'} held out to judge on" if held else ""
    if champion is None:
        return f"the lake holds {_span(seen.values)}{until}{kept}: nothing is left to train on. Wait for more data."
    return f"nothing is new{until} since the version in service was trained{kept}. Wait for more data."


def _listed(values: tuple[str, ...]) -> str:
    """A sentence's subject: one partition, or several as one."""
    return f"partition {values[0]}" if len(values) == 1 else f"each of {_span(values)}"


def _span(values: tuple[str, ...]) -> str:
    """How many, from where to where."""
    if len(values) < 2:
        return f"partition {values[0]}" if values else "nothing"
    return f"{len(values)} partitions ({values[0]} to {values[-1]})"
