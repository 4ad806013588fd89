"""Optuna's samplers and storage, through its ask-and-tell interface. Needs the package optuna, the extra `optuna`."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sparkdl.errors import InvalidValueError, MissingDependencyError
from sparkdl.fields import COUNT, check_fields
from sparkdl.samplers.base import Finished, NextTrial, SearchProblem, Trial, Values, first_new
from sparkdl.samplers.space import Distribution, Integers, LogIntegers, LogUniform, OneOf, Uniform

__all__ = ["OptunaSearch"]

NUMBER = "sparkdl_trial"  # attribute of an Optuna trial: the number that it has here


@dataclass(frozen=True)
class OptunaSearch:
    """Values that a sampler of Optuna suggests: Parzen estimators by default (Akiba et al. 2019, arXiv:1907.10902).

    sampler: the name of a class in `optuna.samplers`; options: its arguments. storage: the URL of a database, such as
    "sqlite:///search.db", where Optuna's own tools find the trials under the name `study`; None keeps them in memory.
    """

    trials: int = field(default=32, metadata=COUNT)
    sampler: str = "TPESampler"
    options: Mapping[str, bool | int | float | str] = field(default_factory=dict)
    storage: str | None = None
    study: str = "sparkdl"

    def __post_init__(self) -> None:
        check_fields(self)

    def begin(self, problem: SearchProblem) -> NextTrial:
        """As `Sampler.begin`. Errors: ImportError naming the extra where Optuna is missing."""
        try:
            import optuna
        except ImportError as e:
            raise MissingDependencyError("OptunaSearch needs Optuna: pip install 'sparkdl-train[optuna]'.") from e
        found = getattr(optuna.samplers, self.sampler, None)
        if not (isinstance(found, type) and issubclass(found, optuna.samplers.BaseSampler)):
            known = [name for name in dir(optuna.samplers) if name.endswith("Sampler") and name != "BaseSampler"]
            raise InvalidValueError(f"sampler is one of {', '.join(known)}; got {self.sampler!r}.")
        try:
            sampler = found(**{"seed": problem.seed, **self.options})
        except TypeError as e:
            raise InvalidValueError(f"options are the arguments of {self.sampler}: {e}") from e
        loud = optuna.logging.get_verbosity()
        optuna.logging.set_verbosity(optuna.logging.WARNING)  # it tells that there is a study
        try:
            study = optuna.create_study(
                storage=self.storage, study_name=self.study, sampler=sampler, load_if_exists=self.storage is not None
            )
        finally:
            optuna.logging.set_verbosity(loud)
        return _Asking(study, problem, self.trials)


class _Asking:
    """Asks a study for trials, and tells it first what came of the earlier ones."""

    def __init__(self, study: Any, problem: SearchProblem, trials: int) -> None:
        self.study, self.trials = study, trials
        self.space = problem.space.distributions
        self.distributions = {key: _distribution(found) for key, found in self.space.items()}
        self.asked: dict[int, int] = {}  # our numbers -> Optuna's
        self.told: set[int] = set()

    def __call__(self, finished: Sequence[Finished], running: Collection[Trial]) -> Trial | None:
        for found in finished:
            if found.trial.number not in self.told:
                self.told.add(found.trial.number)
                self._tell(found)
        number = first_new(self.trials, finished, running)
        if number is None:
            return None
        trial = self.study.ask(self.distributions)
        trial.set_user_attr(NUMBER, number)
        self.asked[number] = trial.number
        return Trial(number, {key: _value(found, trial.params[key]) for key, found in self.space.items()})

    def _tell(self, found: Finished) -> None:
        from optuna.trial import TrialState, create_trial

        failed, number = math.isinf(found.cost), found.trial.number
        outcome = {"state": TrialState.FAIL} if failed else {"values": found.cost}
        if number in self.asked:
            self.study.tell(self.asked[number], **outcome)
            return
        params = self._params(found.trial.values)  # of a search that goes on; its storage may know the trial
        same = [t for t in self.study.trials if t.user_attrs.get(NUMBER) == number and t.params == params]
        if not same:
            state = TrialState.FAIL if failed else TrialState.COMPLETE
            value, about = None if failed else found.cost, {NUMBER: number}
            self.study.add_trial(
                create_trial(
                    state=state, value=value, params=params, distributions=self.distributions, user_attrs=about
                )
            )
        elif not same[-1].state.is_finished():
            self.study.tell(same[-1].number, **outcome)

    def _params(self, values: Values) -> dict[str, Any]:
        """Our values as Optuna has them."""
        return {
            key: _choices(found)[found.values.index(values[key])] if isinstance(found, OneOf) else values[key]
            for key, found in self.space.items()
        }


def _distribution(found: Distribution) -> Any:
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    if isinstance(found, OneOf):
        return CategoricalDistribution(_choices(found))
    assert isinstance(found, Uniform | LogUniform | Integers | LogIntegers)
    kind = IntDistribution if isinstance(found, Integers | LogIntegers) else FloatDistribution
    return kind(found.low, found.high, log=found.log)


def _choices(found: OneOf) -> list[Any]:
    """The values as Optuna takes them: lists and tables as text."""
    plain = (type(None), bool, int, float, str)
    return [value if isinstance(value, plain) else json.dumps(value) for value in found.values]


def _value(found: Distribution, param: Any) -> Any:
    return found.values[_choices(found).index(param)] if isinstance(found, OneOf) else param
