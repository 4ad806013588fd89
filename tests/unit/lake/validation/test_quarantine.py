"""Broken partitions stay out of training, and real changes do not."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.config.retraining import DataQualityChecksConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.addition import _publish
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.run.runner import RetrainRun
from sparkdl.lake.validation._labels import PartitionLabels, find_ruined_labels
from sparkdl.lake.validation.distribution import CategoryCounts
from sparkdl.lake.validation.quarantine import Quarantine
from tests.support.lakes import Nights, line

pytestmark = pytest.mark.usefixtures("one_core")

FAULTS = {
    "all of its 300 labels are 0": lambda y: 0 * y,
    "300 of its 300 rows have no label": lambda y: np.nan * y,
    "its labels do not match the predictions": np.random.default_rng(0).permutation,
    "its labels are 100 times larger than usual": lambda y: 100 * y,
}
LINEAR = {"model": {"name": None, "bags": None, "layers": [{"kind": "dense", "units": 1}]}, "training": {"epochs": 1}}


def spoil(seed, fault):
    rows = line(seed)
    return rows.set_column(2, "y", pa.array(fault(rows["y"].to_numpy())))


def list_quarantined(result):
    return [entry["partition"] for entry in result.record["checks"]["quarantined"]]


@pytest.mark.parametrize("reason", FAULTS)
@pytest.mark.long
def test_two_broken_partitions_are_never_trained_on(tmp_path, reason):
    tables = {day: spoil(day, FAULTS[reason]) if day in (7, 8) else line(day) for day in range(1, 11)}
    nights = Nights(tmp_path, tables, training={"epochs": 4})
    nights.run(6)
    results = [nights.run(day) for day in (7, 8, 9)]
    assert [result.decision for result in results] == ["quarantined", "quarantined", "promoted"]
    assert f"warning: partition 8 is quarantined: {reason}" in str(results[1])
    nights.lake.read.clear()
    last = nights.run(10)
    assert (list_quarantined(last), last.record["checks"]["warnings"]) == (["7", "8"], [])
    assert nights.lake.read.isdisjoint({"7", "8"})
    assert nights.measure(line(99)) < 0.2
    assert reason in Path(nights.registry.root, "index.html").read_text().partition("<h2>Runs")[0]


@pytest.mark.long
def test_a_lasting_change_is_learned_with_its_first_partitions(tmp_path):
    nights = Nights(tmp_path, {day: spoil(day, lambda y: 20 - y) if day > 6 else line(day) for day in range(1, 11)})
    nights.run(6)
    results = [nights.run(day) for day in (7, 8, 9, 10)]
    assert [result.decision for result in results] == ["quarantined", "quarantined", "promoted", "promoted"]
    assert (results[2].record["window"]["fresh"], list_quarantined(results[2])) == (3, [])
    assert nights.measure(spoil(99, lambda y: 20 - y)) < 2  # it was 20


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
@pytest.mark.parametrize("factor", [3, -1])
@pytest.mark.long
def test_an_odd_day_of_20_rows_is_held_until_the_next_two_agree(tmp_path, policy, factor):
    tables = {day: line(day, 20, offset=0) for day in range(1, 12)}
    tables |= {day: tables[day].set_column(2, "y", [factor * tables[day]["y"].to_numpy()]) for day in (9, 10, 11)}
    nights = Nights(
        tmp_path, tables, window={"policy": policy}, optimizer={"name": "adam", "lr": 0.1}, model=LINEAR["model"]
    )
    nights.run(8, training={"epochs": 30, "batch_size": 20})
    results = [nights.run(day, training={"epochs": 1}) for day in (9, 10, 11)]
    assert [list_quarantined(result) for result in results] == [["9"], ["9", "10"], []]
    assert [result.decision for result in results[:2]] == ["quarantined"] * 2


def test_three_odd_days_that_disagree_are_no_lasting_change():
    listing = Manifest("files", "int", tuple(Partition(str(day), "") for day in range(5)))
    quarantine = Quarantine(DataQualityChecksConfig(), listing)
    reasons = {"1": "its labels are 5 times larger than usual", "2": "its labels are 9.5 times smaller than usual"}
    quarantine.add_surprises(reasons | {"3": "its labels are 4.8 times larger than usual"})
    assert (quarantine.skipped, quarantine.lasting) == ({"1", "2", "3"}, {})


@pytest.mark.long
def test_the_third_odd_day_at_equal_intervals_releases_all_three(tmp_path):
    tables = {day: spoil(day, lambda y: y / 10) if day in (3, 6, 9) else line(day) for day in range(1, 13)}
    tables[12] = spoil(12, lambda y: y / 10)
    nights = Nights(tmp_path, tables, evaluation={"margin": 100.0}, **LINEAR)
    assert [list_quarantined(nights.run(day)) for day in (2, 4, 7, 9, 12)] == [[], ["3"], ["3", "6"], [], []]


@pytest.mark.parametrize("change", ["exclude", "rewrite"])
def test_rows_that_are_no_longer_valid_are_unlearned_from_scratch(tmp_path, change):
    nights = Nights(tmp_path, {day: line(day, 60) for day in (1, 2, 3)}, **LINEAR)
    nights.run(2)
    if change == "rewrite":
        nights.lake |= {day: line(day, 60, offset=11) for day in (1, 2)}
    record = nights.run(3, checks={"exclude": [1] if change == "exclude" else []}).record
    assert (record["parent"], record["replaces"]) == (None, "000001")


@pytest.mark.long
def test_a_partition_can_be_rewritten_accepted_or_excluded(tmp_path):
    zeroed = {day: spoil(day, lambda y: 0 * y) for day in (4, 6, 7, 8)}
    nights = Nights(tmp_path, {day: line(day) for day in (1, 2, 3, 5)} | zeroed, training={"epochs": 2})
    nights.run(3)
    assert list_quarantined(nights.run(5)) == ["4"]
    nights.lake[4] = line(4)
    rewritten = nights.run(6, checks={"exclude": [6]})
    assert (list_quarantined(rewritten), rewritten.record["rows"]) == ([], 300)
    assert nights.run(7, checks={"exclude": [6]}).decision == "quarantined"
    assert nights.run(7, checks={"exclude": [6], "accept": ["07"]}).record["rows"] == 300


@pytest.mark.long
def test_an_accepted_label_is_not_quarantined_again(tmp_path):
    closed = {day: spoil(day, lambda y: 0 * y) for day in (2, 5, 7)}
    nights = Nights(tmp_path, {day: line(day) for day in (1, 3, 4, 6)} | closed, training={"epochs": 1})
    assert [list_quarantined(nights.run(day)) for day in (6, 7)] == [[], []]


def test_the_first_version_leaves_out_one_broken_stretch(tmp_path):
    tables = {day: spoil(day, lambda y: 0 * y) if day > 4 else line(day) for day in range(1, 7)}
    result = Nights(tmp_path, tables, **LINEAR).run(6)
    assert (list_quarantined(result), result.record["rows"]) == (["5", "6"], 1200)


@pytest.mark.long
def test_the_quarantine_can_be_turned_off_and_a_stop_limit_comes_first(tmp_path):
    nights = Nights(tmp_path, {1: line(1), 2: spoil(2, lambda y: 0 * y)}, **LINEAR)
    nights.run(1)
    with pytest.raises(DataError, match="y has drifted"):
        nights.run(2, checks={"label_drift": {"stop": 1.0}})
    assert nights.run(2, checks={"quarantine": False}).record["version"] == "000002"


@pytest.mark.parametrize(
    ("checks", "message"),
    [
        ({"accept": ["today"]}, "each value of checks.accept must be"),
        ({"accept": [1], "exclude": ["01"]}, "both name 1"),
    ],
)
def test_wrong_partition_lists_are_refused(tmp_path, checks, message):
    with pytest.raises(ConfigError, match=message):
        Nights(tmp_path, {1: line(1)}).run(1, checks=checks)


@pytest.mark.parametrize(("positives", "is_ruined"), [(10, False), (100, False), (2000, True)])
def test_a_day_without_a_rare_class_is_not_ruined(positives, is_ruined):
    usual = CategoryCounts({"no": 10_000 - positives, "yes": positives}, 0)
    assert bool(find_ruined_labels({"1": 500}, {"1": PartitionLabels(500, "no", "no")}, usual, ())) == is_ruined


def test_a_reason_quotes_no_label():
    usual = CategoryCounts({"no": 500, "yes": 500}, 0)
    reasons = find_ruined_labels({"1": 50}, {"1": PartitionLabels(50, "Ada", "Ada")}, usual, ())
    assert reasons == {"1": "all of its 50 labels are equal"}


@pytest.mark.parametrize(("rows", "is_ruined"), [(1, False), (3, False), (50, True)])
@pytest.mark.long
def test_a_few_rows_of_a_new_class_are_not_ruined(rows, is_ruined):
    usual = CategoryCounts({"no": 500, "yes": 500}, 0)
    labels = {"1": PartitionLabels(rows, "maybe", "maybe")}
    assert bool(find_ruined_labels({"1": rows}, labels, usual, ())) == is_ruined


@pytest.mark.parametrize("limits", [[1.0], [0.0, 1.5]], ids=["two classes", "three classes"])
@pytest.mark.long
def test_random_classes_are_quarantined_although_a_rare_one_has_grown(tmp_path, limits):
    def label(rows, classes):
        return rows.set_column(2, "y", pa.array(np.array(["a", "b", "c"])[classes]))

    tables = {day: label(line(day), np.searchsorted(limits, line(day)["x"])) for day in range(1, 9)}
    tables[9] = label(line(9), np.random.default_rng(0).integers(len(limits) + 1, size=300))
    nights = Nights(tmp_path, tables, data={"task": "classification"}, training={"epochs": 5})
    nights.run(8)
    assert nights.run(9).decision == "quarantined"


def scaled(factor):
    return f"its labels are {factor:,} times larger than usual"


def hold(reasons, changing=()):
    listing = Manifest("files", "int", tuple(Partition(str(day), "") for day in range(9)))
    quarantine = Quarantine(DataQualityChecksConfig(), listing, changing=changing)
    quarantine.add_surprises({str(day): reason for day, reason in reasons.items()})
    return sorted(map(int, quarantine.skipped))


@pytest.mark.parametrize(
    ("factors", "held"),
    [
        ({1: 2, 2: 2.1, 3: 1000}, [1, 2, 3]),
        ({1: 2, 4: 2.1, 7: 1000}, [1, 4, 7]),
        ({1: 2, 2: 2.1, 3: 1000, 4: 1.9}, [3]),
        ({1: 900, 2: 1100, 3: 1000}, []),
        ({1: 2, 2: 4, 3: 8}, []),
    ],
)
def test_findings_agree_only_at_a_like_size(factors, held):
    assert hold({day: scaled(factor) for day, factor in factors.items()}) == held


@pytest.mark.parametrize("stored", [dict, list])
@pytest.mark.parametrize("reason", [scaled(230), scaled(5), "its labels have the opposite sign"])
def test_a_bad_day_after_a_lasting_change_is_held(stored, reason):
    assert hold({5: scaled(2.3), 6: reason}, stored(dict.fromkeys("12345", scaled(2.3)))) == [6]


def test_a_lasting_loss_of_correlation_continues():
    reason = "its labels do not match the predictions: they correlate by {}, instead of 0.80"
    assert hold({4: reason.format(-0.2)}, dict.fromkeys("123", reason.format(0.1))) == []


def test_adding_a_model_quarantines_an_odd_partition(tmp_path):
    notebook = Nights(tmp_path / "notebook", {1: line(1)}, **LINEAR)
    notebook.run(1)
    tables = {day: spoil(day, lambda y: 5 * y) if day == 4 else line(day) for day in range(1, 8)}
    nights = Nights(tmp_path, tables, **LINEAR)
    run = RetrainRun(nights.configure(), nights.registry, nights.lake, "6", False, True)
    with nights.registry.lock():
        added = run.promote_and_record(_publish(run, notebook.production, "digest"))
    assert list_quarantined(added) == list_quarantined(nights.run(7)) == ["4"]
