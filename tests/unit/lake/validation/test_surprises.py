"""A column in another unit is a surprise, and a column that follows time or the week is not."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.lake.validation.statistics import ColumnNamesByType
from sparkdl.lake.validation.surprises import SurpriseFinder, _describe_lost_correlation, _has_swapped_classes, _Scored

# The usual values, those of the odd day, and the finding.
FAULTS = {
    "cents": (lambda z: z, lambda z: 100 * z, "times larger"),
    "skewed cents": (lambda z: np.exp(2 * z), lambda z: 100 * np.exp(2 * z), "times larger"),
    "dollars": (lambda z: 500 + 100 * z, lambda z: 5 + z, "times smaller"),
    "fahrenheit": (lambda z: 15 + 3 * z, lambda z: 59 + 5.4 * z, "far outside"),
    "nulls": (lambda z: z, lambda z: np.nan * z, "missing in 100%"),
    "renamed": (lambda z: np.where(z > 0, "a", "b"), lambda z: np.where(z > 0, "Ada", "Bob"), "unseen"),
    "empty texts": (lambda z: np.where(z > 0, "a", "b"), lambda z: np.full(len(z), " "), "missing in 100%"),
}
PATTERNS = {
    "counter": lambda day, z: 10_000 * day + np.arange(len(z)),
    "doubling": lambda day, z: 2.0**day * (10 + z),
    "day of the month": lambda day, z: np.full(len(z), (day + 15) % 31 + 1),
    "holiday": lambda day, z: np.full(len(z), int(day == 12)),
    "season": lambda day, z: 10 * np.sin(day / 8) + z,
    "small sundays": lambda day, z: (10 + z) / (50 if day % 7 == 0 else 1),
    "empty sundays": lambda day, z: z * (np.nan if day % 7 == 0 else 1),
    "date": lambda day, z: np.full(len(z), f"month {day // 12}"),
    "identifier": lambda day, z: z.astype(str),
}


def find(columns, learned, name="x", ranges=None):
    kinds = ColumnNamesByType((), (name,), ()) if columns[0].dtype.kind == "U" else ColumnNamesByType((name,), (), ())
    tables = [pa.table({name: values}) for values in columns]
    new = {str(day): rows for day, rows in enumerate(tables) if day >= learned}
    return SurpriseFinder(DataSpec(("x",), "y"), kinds, ranges or {}, None).find(new, tables[:learned], [])


def draw(days, rows):
    return np.random.default_rng(0).normal(size=(days, rows))


@pytest.mark.parametrize("learned", [0, 8], ids=["first run", "update"])
@pytest.mark.parametrize("rows", [20, 500])
@pytest.mark.parametrize("name", FAULTS)
def test_one_day_in_another_unit_is_found(name, rows, learned):
    usual, odd, finding = FAULTS[name]
    reasons = find([(odd if day == 8 else usual)(z) for day, z in enumerate(draw(10, rows))], learned)
    assert list(reasons) == ["8"]
    assert finding in reasons["8"]
    assert "Ada" not in reasons["8"]


@pytest.mark.parametrize("learned", [0, 8], ids=["first run", "update"])
@pytest.mark.parametrize("name", PATTERNS)
def test_a_pattern_in_time_is_no_surprise(name, learned):
    assert find([PATTERNS[name](day, z) for day, z in enumerate(draw(20, 50))], learned) == {}


def test_a_configured_range_is_no_surprise():
    columns = [z * (100 if day == 8 else 1) for day, z in enumerate(draw(9, 50))]
    assert find(columns, 8, ranges={"x": (-500, 500)}) == {}


@pytest.mark.parametrize(("factor", "finding"), [(3, "times larger"), (0.01, "times smaller"), (-1, "opposite sign")])
def test_labels_are_checked_without_a_model(factor, finding):
    columns = [np.exp(z) * (factor if day == 8 else 1) for day, z in enumerate(draw(9, 200))]
    assert finding in find(columns, 8, "y")["8"]


@pytest.mark.parametrize("is_swapped", [False, True])
def test_swapped_classes_show_in_20_rows_of_a_weak_model(is_swapped):
    predictions = np.linspace(0.1, 0.3, 20)[:, None]
    targets = np.isin(np.arange(20), [5, 12, 16, 19])[:, None] * 1.0
    new = _Scored(predictions, 1 - targets if is_swapped else targets)
    assert _has_swapped_classes(new, [_Scored(predictions, targets)]) == is_swapped


@pytest.mark.parametrize("learned", [0, 8], ids=["first run", "update"])
@pytest.mark.parametrize("rows", [3, 9])
@pytest.mark.parametrize(("factor", "expected"), [(100, ["8"]), (0.01, ["8"]), (-1, ["8"]), (3, [])])
def test_a_few_rows_show_gross_errors(factor, expected, rows, learned):
    columns = [(5 + z) * (factor if day == 8 else 1) for day, z in enumerate(draw(40, rows))]
    assert list(find(columns, learned, "y")) == expected


@pytest.mark.parametrize(("predicted", "expected"), [(1, ["8"]), (-1, [])])
def test_negated_labels_are_found_unless_the_model_predicts_them(predicted, expected):
    noise = draw(18, 20)
    tables = [pa.table({"x": 5 + noise[day] / 10, "y": 5 + noise[9 + day]}) for day in range(8)]
    tables.append(pa.table({"x": predicted * (5 + noise[8] / 10), "y": -5 - noise[17]}))
    layers = [{"kind": "dense", "units": 1}]
    x = np.linspace(-6, 6, 200)
    model = sparkdl.fit(pa.table({"x": x, "y": x}), {"layers": layers}, label="y", optimizer={"lr": 0.1})
    finder = SurpriseFinder(model.data.spec, ColumnNamesByType(("y",), (), ()), {}, model)
    assert list(finder.find({"8": tables[8]}, tables[:8], [])) == expected


def test_a_learned_change_of_sign_is_no_surprise():
    assert find([(5 + z) * (-1 if day > 58 else 1) for day, z in enumerate(draw(63, 20))], 62, "y") == {}


@pytest.mark.parametrize(("learned_rows", "is_found"), [(96, False), (9600, True)])
def test_a_reversed_correlation_needs_evidence_of_the_usual_one(learned_rows, is_found):
    def score(rows, agreeing):
        predictions = np.arange(rows)[:, None] % 2.0
        return _Scored(predictions, np.where(np.arange(rows)[:, None] < agreeing * rows, predictions, 1 - predictions))

    reason = _describe_lost_correlation(score(48, 7 / 24), [score(learned_rows, 29 / 48)], [])  # -0.42 and 0.21
    assert (reason is not None) == is_found
