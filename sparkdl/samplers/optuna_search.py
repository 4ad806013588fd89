"""Optuna's samplers and storage, through its ask-and-tell interface. Needs the package optuna, the extra `optuna`."""

from __future__ import annotations

import json
import math
import weakref
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sparkdl.errors import InvalidValueError, require_package, reraise_as
from sparkdl.samplers import base
from sparkdl.samplers.space import Distribution, Integers, LogIntegers, LogUniform, OneOf, Uniform

NUMBER = "sparkdl_trial"  # the Optuna user attribute that stores sparkdl's trial number


@dataclass(frozen=True)
class OptunaSearch(base._CheckedSampler):
    """Search with an Optuna sampler (Akiba et al. 2019). Requires the `optuna` extra.

    Args:
        trials: Number of trials.
        sampler: Name of a class in `optuna.samplers`.
        options: Keyword arguments for that class.
        storage: Database URL for the study, such as "sqlite:///search.db". None keeps the study in memory.
        study: Name of the study.
    """

    trials: int = field(default=32, metadata=base.TRIAL_COUNT)
    sampler: str = "TPESampler"
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict)
    storage: str | None = None
    study: str = "sparkdl"

    def begin(self, problem: base.SearchProblem) -> base.NextTrial:
        """Start a search by creating or loading the Optuna study.

        Args:
            problem: The search space and the random seed.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.

        Raises:
            MissingDependencyError: If Optuna is not installed.
            ValueError: If the sampler's name or options are invalid.
        """
        with require_package("optuna", "OptunaSearch"):
            import optuna
        sampler_class = getattr(optuna.samplers, self.sampler, None)
        if not (isinstance(sampler_class, type) and issubclass(sampler_class, optuna.samplers.BaseSampler)):
            known = [name for name in dir(optuna.samplers) if name.endswith("Sampler") and name != "BaseSampler"]
            raise InvalidValueError(f"sampler must be one of {', '.join(known)}; got {self.sampler!r}.")
        with reraise_as(InvalidValueError, f"OptunaSearch options must be arguments of {self.sampler}", TypeError):
            sampler = sampler_class(**{"seed": problem.seed, **self.options})
        storage = None if self.storage is None else optuna.storages.RDBStorage(self.storage)
        verbosity = optuna.logging.get_verbosity()
        optuna.logging.set_verbosity(optuna.logging.WARNING)  # silences the "study created" message
        try:
            study = optuna.create_study(
                storage=storage, study_name=self.study, sampler=sampler, load_if_exists=storage is not None
            )
        finally:
            optuna.logging.set_verbosity(verbosity)
        if storage is not None:
            weakref.finalize(study, storage.engine.dispose)  # Optuna never closes its connections
        return _OptunaStudyAdapter(study, problem, self.trials)


class _OptunaStudyAdapter:
    """Adapter that reports finished trials to an Optuna study and then asks it for the next trial."""

    def __init__(self, study: Any, problem: base.SearchProblem, trials: int) -> None:
        self.study, self.trials = study, trials
        self.space = problem.space.distributions
        self.distributions = {key: _to_optuna_distribution(distribution) for key, distribution in self.space.items()}
        self.optuna_numbers: dict[int, int] = {}  # sparkdl trial number -> Optuna trial
        self.reported: set[int] = set()

    def __call__(self, finished: Sequence[base.FinishedTrial], running: Collection[base.Trial]) -> base.Trial | None:
        for result in finished:
            if result.trial.number not in self.reported:
                self.reported.add(result.trial.number)
                self._report_result(result)
        number = base.find_unused_trial_number(self.trials, finished, running)
        if number is None:
            return None
        trial = self.study.ask(self.distributions)
        trial.set_user_attr(NUMBER, number)
        self.optuna_numbers[number] = trial.number
        values = {key: _from_optuna_param(dist, trial.params[key]) for key, dist in self.space.items()}
        return base.Trial(number, values)

    def _report_result(self, result: base.FinishedTrial) -> None:
        from optuna.trial import TrialState, create_trial

        failed, number = math.isinf(result.cost), result.trial.number
        outcome = {"state": TrialState.FAIL} if failed else {"values": result.cost}
        if number in self.optuna_numbers:
            self.study.tell(self.optuna_numbers[number], **outcome)
            return
        params = self._to_optuna_params(result.trial.values)  # after a resume, the storage may already hold this trial
        stored = [t for t in self.study.trials if t.user_attrs.get(NUMBER) == number and t.params == params]
        if not stored:
            state = TrialState.FAIL if failed else TrialState.COMPLETE
            value, attributes = None if failed else result.cost, {NUMBER: number}
            self.study.add_trial(
                create_trial(
                    state=state, value=value, params=params, distributions=self.distributions, user_attrs=attributes
                )
            )
        elif not stored[-1].state.is_finished():
            self.study.tell(stored[-1].number, **outcome)

    def _to_optuna_params(self, values: base.Values) -> dict[str, Any]:
        """Convert a trial's values to Optuna params."""
        params = {key: values[key] for key in self.space}
        for key, distribution in self.space.items():
            if isinstance(distribution, OneOf):
                params[key] = _to_optuna_choices(distribution)[distribution.values.index(values[key])]
        return params


def _to_optuna_distribution(distribution: Distribution) -> Any:
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    if isinstance(distribution, OneOf):
        return CategoricalDistribution(_to_optuna_choices(distribution))
    assert isinstance(distribution, Uniform | LogUniform | Integers | LogIntegers)
    kind = IntDistribution if isinstance(distribution, Integers | LogIntegers) else FloatDistribution
    return kind(distribution.low, distribution.high, log=distribution.log)


def _to_optuna_choices(distribution: OneOf) -> list[Any]:
    """Convert choices to the scalars that Optuna accepts, encoding lists and dicts as JSON."""
    plain = (type(None), bool, int, float, str)
    return [value if isinstance(value, plain) else json.dumps(value) for value in distribution.values]


def _from_optuna_param(distribution: Distribution, param: Any) -> Any:
    return (
        distribution.values[_to_optuna_choices(distribution).index(param)] if isinstance(distribution, OneOf) else param
    )
