"""Successive halving: train many trials briefly and only the best ones for longer."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from sparkdl._base.fields import Interval
from sparkdl._base.limits import MAX_RUNGS, MAX_TRIALS
from sparkdl.samplers import base


@dataclass(frozen=True)
class SuccessiveHalving(base._CheckedSampler):
    """Asynchronous successive halving, or ASHA (Li et al. 2018, arXiv:1810.05934).

    Trials train with increasing epoch budgets, called rungs. The first rung is `reduction**(1-rungs)` of the epochs.
    Whenever a worker is free, a trial in the best `1/reduction` of its rung continues to the next rung. If no trial
    qualifies, a new one starts. Trial 0 is the baseline configuration. The defaults cost about 11 full trainings, and
    about 5 trials run to the end.

    Args:
        trials: Number of trials.
        reduction: Factor by which each rung cuts the trials and multiplies the epochs.
        rungs: Number of rungs, or budget levels.
    """

    trials: int = field(default=64, metadata=base.TRIAL_COUNT)
    reduction: int = field(default=4, metadata={"within": Interval(2, MAX_TRIALS, integer=True)})
    rungs: int = field(default=3, metadata={"within": Interval(1, MAX_RUNGS, integer=True)})

    @property
    def rung_epoch_fractions(self) -> tuple[float, ...]:
        """The training budget of each successive halving round (rung), as a fraction of the total epochs."""
        return tuple(float(self.reduction) ** (rung + 1 - self.rungs) for rung in range(self.rungs))

    def begin(self, problem: base.SearchProblem) -> base.NextTrial:
        """Start a successive halving search.

        Args:
            problem: The search space and the random seed.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.
        """

        def next_trial(finished: Sequence[base.FinishedTrial], running: Collection[base.Trial]) -> base.Trial | None:
            promoted = self._find_trial_to_promote(finished, running, no_new_trials=False)
            if promoted is not None:
                return promoted
            number = base.find_unused_trial_number(self.trials, finished, running)
            if number is not None:
                return base.Trial(number, problem.choose_trial_hyperparameters(number), self.rung_epoch_fractions[0])
            return None if running else self._find_trial_to_promote(finished, running, no_new_trials=True)

        return next_trial

    def _find_trial_to_promote(
        self, finished: Sequence[base.FinishedTrial], running: Collection[base.Trial], no_new_trials: bool
    ) -> base.Trial | None:
        """Find a trial that ranks well enough to continue to the next epoch budget (rung), or return None.

        The trials that have trained longest are considered first.

        If `no_new_trials` is set, each rung promotes at least its best trial.
        """
        started = {result.trial.key for result in finished} | {trial.key for trial in running}
        for share, next_share in reversed(list(pairwise(self.rung_epoch_fractions))):
            rung = [result for result in finished if result.trial.share == share]
            quota = max(len(rung) // self.reduction, int(no_new_trials))
            for result in base.sort_trials_best_first(rung)[:quota]:
                number, values, *_ = result.trial
                if (number, next_share) not in started:
                    return base.Trial(number, values, next_share, result.trial.key)
        return None
