"""Rows that the lake has lost are noticed, and an erasure removes them from the whole registry."""

import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.registry.run_records import read_all_run_records
from tests.support.lakes import Nights
from tests.support.stores import run_until_killed
from tests.support.traced_lake import TracedJob, find_tags

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    job = TracedJob(tmp_path_factory.mktemp("erasure"), 7, evaluation={"margin": 100.0})
    for day in (2, 3, 4):
        job.run(day)
    return job


@pytest.fixture
def job(original, tmp_path):
    """Versions 1 to 3 have learned up to the partitions 2 to 4."""
    return original.copy_to(tmp_path)


def list_versions(job):
    return [int(version.name) for version in job.registry.versions()]


@pytest.mark.parametrize("change", ["delete_person", "pop"])
def test_runs_name_the_versions_that_hold_lost_rows_until_they_are_erased(job, change):
    getattr(job.lake, change)(3)
    assert "versions 000002, 000003, 000004 still hold rows" in str(job.run(5))
    retained = job.run(6, registry={"keep": 1}).record["retained"]
    assert (retained["partitions"], retained["versions"][-1]) == (["3"], "000005")
    assert "person-3-2." in find_tags(job.registry.root)
    assert job.erase().versions == ("000004", "000005")
    assert find_tags(job.registry.root) <= job.lake.list_tags()
    job.lake.delete_person(2)
    assert job.run(7).record["retained"] == {"partitions": ["2"], "versions": ["000006", "000007"]}


def test_compaction_loses_no_rows(job):
    job.lake.compact(3)
    assert "retained" not in job.run(5).record
    plan = job.erase(confirm=False)
    assert (plan.versions, plan.as_of) == ((), None)
    assert "pass --all" in str(plan)


def test_nothing_changes_without_confirmation(job):
    def read_files():
        return {path: path.read_bytes() for path in Path(job.registry.root).rglob("*") if path.is_file()}

    job.lake.delete_person(3)
    before = read_files()
    asked = []
    plan = job.erase(confirm=asked.append)
    assert (asked, plan.is_done, read_files()) == ([plan], False, before)
    assert "as of 4 and promote the result, even if it is worse.\nDelete versions 000002, 000003." in str(plan)


def test_the_replacement_overrules_the_gate_and_a_pin_but_not_a_rollback(job):
    job.registry.rollback()
    job.registry.pin("an audit")
    job.lake.delete_person(3)
    job.sections["evaluation"] = {"floor": -1.0, "metric": "mae"}
    job.sections["optimizer"] = {"name": "adam", "lr": 1e-6}
    assert job.erase(as_of="5").replacement.record["evaluation"]["reasons"]
    status = job.registry.read_status()
    assert (list_versions(job), job.list_learned()) == ([1, 4], [1, 2, 3, 5])
    assert (status.since.action, status.since.reason, status.pin.reason) == ("erase", "a request", "an audit")


def test_only_a_withdrawn_version_is_deleted_if_production_is_clean(job):
    job.registry.rollback()
    del job.lake[4]
    erased = job.erase()
    assert (erased.versions, erased.replacement, list_versions(job)) == (("000003",), None, [1, 2])
    assert find_tags(job.registry.root) <= job.lake.list_tags()
    assert job.run(5).record["version"] == "000004"  # the withdrawn version's number is not reused


def test_a_broken_partition_stays_out_although_the_deletion_rewrote_it(tmp_path):
    job = TracedJob(tmp_path, 6, evaluation={"margin": 100.0, "holdout_fraction": 0.3}, training={"epochs": 10})
    job.run(3)
    job.lake.rescale_labels(4)
    job.run(5)
    assert job.list_quarantined() == [4]
    for day in (2, 4):
        job.lake.delete_person(day)
    assert job.erase().left_out == ("4",)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 5], [4])
    job.lake.write(4)
    job.run(6)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 4, 5, 6], [])


def test_a_rollback_does_not_hold_the_partitions_that_a_deletion_rewrote(job):
    for day in (1, 2, 3):
        job.lake.delete_person(day)
    job.run(5)
    job.registry.rollback()
    job.erase()
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 4], [5])


def test_the_replacement_learns_the_same_range_whatever_window_first_says(tmp_path):
    job = TracedJob(tmp_path, 5, evaluation={"margin": 100.0}, window={"first": 2})
    for day in (3, 5):
        job.run(day)
    job.lake.delete_person(3)
    job.erase()
    assert job.list_learned() == [2, 3, 4, 5]


def test_run_records_are_cleaned_although_no_version_holds_the_rows(job):
    job.lake.delete_person(3)
    job.run_from_scratch(5)
    job.run(6, registry={"keep": 1})
    assert "person-3-2." in find_tags(job.registry.root)
    assert job.erase().versions == ()
    assert find_tags(job.registry.root) <= job.lake.list_tags()
    assert job.erase().is_empty


@pytest.mark.parametrize("name", ["manifest.json", "version.json"])
def test_a_damaged_version_is_erased_too(job, name):
    Path(job.registry.version(2).folder, name).write_text("{")
    job.lake.delete_person(3)
    assert job.erase().versions == ("000002", "000003")
    assert find_tags(job.registry.root) <= job.lake.list_tags()


def test_the_question_blocks_no_run_and_the_answer_covers_only_the_list(job):
    job.lake.delete_person(3)
    with pytest.raises(ConfigError, match="has changed meanwhile"):
        job.erase(confirm=lambda _: job.run(5).decision == "promoted")
    assert list_versions(job) == [1, 2, 3, 4]


def test_nothing_is_deleted_without_a_replacement(job):
    for day in (1, 2, 3, 4):
        del job.lake[day]
    with pytest.raises(DataError, match="no partitions up to 4"):
        job.erase()
    assert list_versions(job) == [1, 2, 3]
    job.erase(as_of="5")
    assert (list_versions(job), job.list_learned()) == ([4], [5])


def test_all_versions_can_be_erased_without_a_finding(job):
    job.erase(all_versions=True)
    assert list_versions(job) == [4]
    assert [record["as_of"] for record in read_all_run_records(job.registry)] == ["2", "3", "4", "4"]


def test_an_erasure_that_is_killed_at_any_write_can_be_repeated(job, tmp_path):
    job.lake.delete_person(3)
    backup = shutil.copytree(job.registry.root, tmp_path / "backup")
    dies_at = 1
    while run_until_killed(job.erase, dies_at, job.registry.root):
        job.production.predict(job.lake[5])
        job.erase()
        assert "person-3-2." not in find_tags(job.registry.root), dies_at
        shutil.rmtree(job.registry.root)
        shutil.copytree(backup, job.registry.root)
        dies_at += 1
    assert dies_at > 30


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_corrected_labels_leave_the_target_statistics(tmp_path, policy):
    def draw(day, is_spoiled=False):
        rng = np.random.default_rng(day)
        shops = rng.integers(0, 150, 400)
        labels = np.abs(np.sin(shops)) if is_spoiled else np.sin(shops)
        return pa.table({"x": [f"s{shop}" for shop in shops], "z": rng.normal(size=400), "y": labels})

    def sum_labels(is_spoiled):
        sections = {"data": {"target_statistics": True, "valid_fraction": 0.0}, "training": {"epochs": 1}}
        sections |= {"model": {"members": 1, "hidden": 4}, "window": {"policy": policy}, "evaluation": {"margin": 99}}
        nights = Nights(tmp_path / str(is_spoiled), {day: draw(day) for day in range(1, 8)}, **sections)
        nights.run(4)
        nights.lake[5] = draw(5, is_spoiled)
        nights.run(6, checks={"quarantine": False})
        if is_spoiled:
            nights.lake[5] = draw(5)
        nights.run(7)
        return get_statistics(nights.production.data).totals.sums.sum(axis=0)

    np.testing.assert_allclose(sum_labels(True), sum_labels(False), rtol=1e-4)
