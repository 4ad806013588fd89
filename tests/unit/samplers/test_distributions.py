"""Quantiles and grids of hyperparameter distributions."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np
import pytest

from sparkdl.samplers.space import Distribution, Space
from sparkdl.tuning import Integers, LogIntegers, LogUniform, OneOf, Uniform

EVENLY = (np.arange(6000) + 0.5) / 6000


@pytest.mark.parametrize(
    ("distribution", "middle"), [(Uniform(-1, 3), 1.0), (LogUniform(1e-4, 1e-2), 1e-3), (Integers(0, 10), 5)], ids=str
)
def test_half_of_the_values_lie_below_the_middle(distribution: Distribution, middle: float) -> None:
    values = [distribution.value_at_quantile(u) for u in EVENLY]
    assert np.median(values) == pytest.approx(middle, rel=2e-3)
    ends = (distribution.low, distribution.high)  # type: ignore[attr-defined]
    assert (min(values), max(values)) == pytest.approx(ends, rel=2e-3)


def test_integers_and_choices_are_equally_frequent() -> None:
    assert Counter(Integers(2, 4).value_at_quantile(u) for u in EVENLY) == {2: 2000, 3: 2000, 4: 2000}
    assert Counter(OneOf(("a", "b", "c")).value_at_quantile(u) for u in EVENLY) == {"a": 2000, "b": 2000, "c": 2000}
    octaves = Counter(LogIntegers(1, 7).value_at_quantile(u).bit_length() for u in EVENLY)  # 1, 2 and 3, 4 to 7
    assert octaves == {1: 2000, 2: 2000, 3: 2000}


def test_floats_are_rounded_and_within_bounds() -> None:
    narrow = LogUniform(0.123456, 0.123458)
    assert {narrow.value_at_quantile(u) for u in EVENLY} == {0.123458}  # 0.1235 lies outside: the nearer end
    assert all((x := Uniform(0, 1).value_at_quantile(u)) == float(f"{x:.4g}") for u in EVENLY)


@pytest.mark.parametrize(
    ("distribution", "values"),
    [
        (Uniform(0, 1), (0.0, 0.5, 1.0)),
        (LogUniform(0.01, 1), (0.01, 0.1, 1.0)),
        (Integers(1, 2), (1, 2)),
        (OneOf((1, 2, 3, 4)), (1, 2, 3, 4)),
    ],
    ids=str,
)
def test_grid_includes_bounds_without_duplicates(distribution: Distribution, values: Any) -> None:
    assert distribution.get_grid_values(3) == pytest.approx(values)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Uniform(1, 1), "low < high"),
        (lambda: LogUniform(0, 1), "must be above 0"),
        (lambda: Uniform(0, float("inf")), "finite"),
        (lambda: Integers(1, 2.5), "integers"),
        (lambda: OneOf(()), "at least one value"),
        (lambda: Space.from_dict({"optimizer.lr": 0.1}), "optimizer.lr: give a list"),  # type: ignore[dict-item]
    ],
)
def test_invalid_distribution_is_rejected(make: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()


@pytest.mark.parametrize("trials", [16, 64, 300])
def test_trials_cover_each_key_and_pairs_of_them_evenly(trials: int) -> None:
    space = Space({key: Uniform(0, 1) for key in "abcd"})
    sampled = [space.sample_hyperparameters(number, (0.1, 0.2, 0.3, 0.4)) for number in range(trials)]
    for key in "abcd":
        values = sorted(f[key] for f in sampled)
        assert max(np.diff([0.0, *values, 1.0])) < 5 / trials
    for a, b in ("ab", "bc", "ad"):
        quarters = Counter((f[a] > 0.5, f[b] > 0.5) for f in sampled)
        assert min(quarters.values()) > trials / 4 * 0.4
