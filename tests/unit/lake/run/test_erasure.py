"""Rows that the lake has lost are noticed, and an erasure removes them from the whole registry."""

import json
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.__main__ import main
from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.erasure.api import require_complete
from sparkdl.lake.monitoring.store import MonitorStore
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.storage.files import make_temporary_path
from tests.support.draws import draw_cases
from tests.support.lakes import Nights
from tests.support.stores import run_until_killed, watch_changes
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
    assert "again as of 4, and compare it" in str(plan)
    assert "Delete versions 000002, 000003." in str(plan)


def test_the_replacement_overrules_the_gate_and_a_pin_but_not_a_rollback(job):
    job.registry.rollback()
    job.registry.pin("an audit")
    job.lake.delete_person(3)
    job.sections["evaluation"] = {"floor": -1.0, "metric": "mae"}
    job.sections["optimizer"] = {"name": "adam", "lr": 1e-6}
    erased = job.erase(as_of="5", use_current=["optimizer"], accept_worse=True)
    assert erased.replacement.record["evaluation"]["reasons"]
    assert "Use optimizer.lr = 1e-06, where production has 0.1." in erased.differences
    assert "Also train on 5, which production has not learned." in erased.differences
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
    job.erase(as_of="5", accept_worse=True)  # no held-out row is left
    assert (list_versions(job), job.list_learned()) == ([4], [5])


def test_all_versions_can_be_erased_without_a_finding(job):
    job.erase(all_versions=True)
    assert list_versions(job) == [4]
    assert [record["as_of"] for record in read_all_run_records(job.registry)] == ["2", "3", "4", "4"]


@pytest.mark.parametrize("events", ["convert run delete", "delete convert run", "delete append run", "anonymize run"])
def test_a_deletion_is_erased_whatever_hides_it(job, events):
    actions = {
        "convert": job.lake.convert,
        "run": lambda: job.run(5),
        "delete": lambda: job.lake.delete_person(3),
        "append": lambda: job.lake.append(3),
        "anonymize": lambda: job.lake.anonymize(3),
    }
    for event in events.split():
        actions[event]()
    assert job.erase().versions == ("000002", "000003", "000004")
    assert find_tags(job.registry.root) <= job.lake.list_tags()
    assert job.erase().is_empty


def test_rows_before_the_start_of_the_lake_count_as_held(job):
    job.sections["lake"] = {"since": "2"}
    plan = job.erase(confirm=False)
    assert plan.versions == ("000001", "000002", "000003")
    assert "Train without 1, which production has learned." in plan.differences


def test_a_version_without_a_column_does_not_clear_the_ancestors_that_read_it(job):
    job.sections["data"] = {"features": ["x"]}
    job.run(5)
    job.lake.anonymize(3)
    job.erase()
    assert find_tags(job.registry.root) <= job.lake.list_tags()


def test_a_version_of_an_earlier_release_is_clean_only_with_all_of_its_ancestors(job):
    for path in Path(job.registry.root).glob("versions/*/manifest.json"):
        stored = json.loads(path.read_text())
        added = ("crc32", "columns", "covers_ancestors", "rows_left")
        path.write_text(json.dumps({key: value for key, value in stored.items() if key not in added}))
    assert job.erase(confirm=False).versions == ()
    job.run(5, registry={"keep": 1})
    plan = job.erase(confirm=False)
    assert plan.versions == plan.unverified == ("000003", "000004")


def test_the_reasons_of_people_lose_only_the_erased_id(job):
    job.registry.rollback(reason="person-3-2. has complained")
    job.registry.pin("until person-3-2. has left shop-3-2.")
    job.lake.delete_person(3)
    job.erase(reason="a request by person-3-2.")
    assert find_tags(job.registry.root) <= job.lake.list_tags()
    assert job.registry.read_status().pin.reason == "until [erased] has left shop-3-2."


def test_a_name_that_no_version_knows_is_masked_on_request(job):
    job.erase()
    job.registry.pin("Ann Lee (id 17) objects since 2024-01-17")
    job.erase(mask=["Ann Lee", "17"])
    assert job.registry.read_log()[-1].reason == "[erased] (id [erased]) objects since 2024-01-17"


def test_a_query_that_names_the_erased_id_is_reported(job):
    job.sections["lake"] = {"sql": "SELECT * FROM {lake} WHERE tag != 'person-3-2.'"}
    job.lake.delete_person(3)
    assert job.erase().quoted_by == ("000004",)
    job.run(5)
    assert job.erase().quoted_by == ("000004", "000005")
    with pytest.raises(DataError, match=r"incomplete: the lake\.sql of 000004, 000005"):
        require_complete(job.erase())
    del job.sections["lake"]
    assert not job.erase(all_versions=True).quoted_by
    assert not list(Path(job.registry.root).glob("quoting*"))


def test_a_masked_id_that_the_lake_still_has_leaves_the_erasure_incomplete(job):
    job.registry.pin("complaint_C99417, c99417 and C99417-2, but not C994170")
    for _ in range(2):
        with pytest.raises(DataError, match="still a category of 000002, 000003"):
            require_complete(job.erase(mask=["person-3-2.", "C99417", "erased"]))
    assert job.registry.read_status().pin.reason == "complaint_[erased], [erased] and [erased]-2, but not C994170"
    job.lake.delete_person(3)
    assert not job.erase(mask=["person-3-2."]).known_to


def test_a_mask_with_a_column_is_no_category_of_another_column(job):
    assert job.erase(mask=["Tag=person-3-2."]).known_to
    job.registry.pin("asked by person-3-2.")
    assert not job.erase(mask=["customer=person-3-2."]).known_to
    assert job.registry.read_status().pin.reason == "asked by [erased]"


def test_the_deletion_may_empty_the_newest_partition(job):
    job.lake.write(4, job.lake[4][:0])
    assert "Ignore data.featurs" in str(job.erase(use_current=["data.featurs"]))
    assert job.list_learned() == [1, 2, 3]
    assert find_tags(job.registry.root) <= job.lake.list_tags()


def test_each_leftover_file_is_erased_although_all_versions_are_clean(job):
    root = job.registry.root
    Path(root, "notes.txt").write_text("a user's file")
    job.erase()
    paths = [f"{root}/{name}" for name in ("work/a/state.json", "nights/9-1.json", "serving/000099.json")]
    paths += [make_temporary_path(f"{root}/nights.json"), f"{MonitorStore(job.registry, 'log').folder}/result.json"]
    for path in paths:
        job.registry.files.write_bytes(path, b'{"person-9-9.')
        job.erase()
        assert "person-9-9." not in find_tags(root), path
    assert job.erase().is_empty
    assert (list_versions(job), Path(root, "notes.txt").exists()) == ([1, 2, 3], True)


def test_rows_that_were_only_evaluated_leave_the_remaining_versions(tmp_path):
    job = TracedJob(tmp_path, 4, window={"policy": "holdout"}, evaluation={"slices": ["tag"]})
    job.run(3)
    job.lake.delete_person(3)
    assert "person-3-2." in find_tags(job.registry.version(1).folder)
    assert job.erase().versions == ()
    assert find_tags(job.registry.root) <= job.lake.list_tags()


def test_a_quarantined_label_leaves_the_log(tmp_path):
    model = {"name": None, "bags": None, "layers": [{"kind": "dense", "units": 2}]}
    job = TracedJob(tmp_path, 3, model=model, data={"features": ["x"], "label": "tag", "task": "classification"})
    job.run(1)
    job.lake.write(2, job.lake[2].set_column(1, "tag", pa.repeat("person-9-9.", len(job.lake[2]))))
    assert job.run(2).decision == "quarantined"
    del job.lake[2]
    job.erase()
    assert ("person-9-9." in find_tags(job.registry.root), job.list_quarantined()) == (False, [2])


def test_the_replacement_has_the_settings_and_the_weights_of_production(job):
    before = job.production
    job.lake.backfill()
    job.sections |= {"data": {"features": ["x", "extra"]}, "checks": {"ranges": {"extra": [0, 9]}}}
    job.sections |= {"optimizer": {"name": "sgd"}, "window": {"replay": 0.5}, "training": {}}
    for _ in range(2):  # the second erasure replaces a replacement
        assert "Keep production's data.features" in str(job.erase(all_versions=True))
        assert job.production.data.spec.features == ("x", "tag")
        np.testing.assert_allclose(job.production.params, before.params, rtol=1e-5)
    with pytest.raises(ConfigError, match=r"--use-current.*'dta'"):
        job.erase(all_versions=True, use_current=["dta"])


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_the_replacement_follows_a_shift_as_production_has(tmp_path, policy):
    sections = {"data": {"features": ["x"]}, "window": {"policy": policy}, "evaluation": {"margin": 100.0}}
    job = TracedJob(tmp_path, 12, training={"epochs": 20} if policy == "holdout" else {}, **sections)
    for day in range(8, 13):
        job.lake.write(day, job.lake[day].set_column(2, "y", pa.array(job.lake[day]["y"].to_numpy() + 3)))
    for day in range(7, 12):
        job.run(day)
    before = job.measure(job.lake[12])
    job.lake.write(2, job.lake[2][:-1])
    job.erase()
    assert job.measure(job.lake[12]) < 1.3 * before


def test_a_much_worse_replacement_needs_its_own_confirmation(tmp_path):
    job = TracedJob(tmp_path, 3, evaluation={"holdout_fraction": 0.3}, training={"epochs": 10})
    job.run(3)
    job.lake.delete_person(3)
    job.sections["optimizer"] = {"name": "adam", "lr": 1e-6}
    with pytest.raises(DataError, match=r"much worse than version 000001.*--accept-worse"):
        job.erase(use_current=["optimizer.lr"])
    assert (list_versions(job), len(read_all_run_records(job.registry))) == ([1], 1)
    job.erase(use_current=["optimizer.lr"], accept_worse=True)
    assert list_versions(job) == [2]


def test_a_replacement_that_cannot_be_compared_needs_its_own_confirmation(job):
    job.lake.delete_person(3)
    Path(job.registry.version(3).model_path, "weights.safetensors").write_text("damaged")
    with pytest.raises(DataError, match=r"cannot be compared with version 000003.*--accept-worse"):
        job.erase()
    assert list_versions(job) == [1, 2, 3]
    assert job.erase(accept_worse=True).versions == ("000002", "000003")


def test_initial_weights_need_their_own_confirmation(job, tmp_path):
    weights = shutil.copytree(job.registry.version(1).model_path, tmp_path / "weights")
    job.sections["model"] = job.sections["model"] | {"weights": str(weights)}
    job.lake.delete_person(3)
    assert "Start from model.weights" in str(job.erase(confirm=False, use_current=["model.weights"]))
    with pytest.raises(ConfigError, match="--accept-weights"):
        job.erase(use_current=["model.weights"])
    assert list_versions(job) == [1, 2, 3]
    assert job.erase(use_current=["model.weights"], accept_weights=True, accept_worse=True).is_done


def test_an_acknowledgement_lasts_until_the_next_deletion_and_hides_nothing_from_an_erasure(job):
    page = Path(job.registry.root, "index.html")
    job.lake.delete_person(3)
    job.run(5)
    assert "sparkdl registry acknowledge" in page.read_text()
    assert [main(["registry", "acknowledge", job.registry.root]) for _ in range(2)] == [0, 2]
    assert "sparkdl registry acknowledge" not in page.read_text()
    job.lake.convert()
    assert "retained" not in job.run(6).record
    assert job.erase(confirm=False).partitions == ("3",)
    job.lake.write(3, job.lake[3][1:])
    assert job.run(7).record["retained"]["partitions"] == ["3"]


def test_expiry_is_reported_only_on_request(job):
    job.lake.expire()
    job.lake.write(2, job.lake[2][5:])
    assert "deleted" not in str(job.run(5))
    assert job.run(6, checks={"warn_on_expiry": True}).record["retained"]["partitions"] == ["1", "2"]


def test_an_erasure_that_is_killed_at_any_write_can_be_repeated(job, tmp_path):
    job.lake.delete_person(3)
    backup = shutil.copytree(job.registry.root, tmp_path / "backup")
    scratch = Path(job.registry.root, "work/erasure")
    is_early = []
    watch_changes(job.erase, lambda: is_early.append(scratch.exists() and not (scratch / "versions/000002").exists()))
    # The early repeated runs write only to a scratch folder, so a sample of their writes suffices.
    changes = [number for number, early in enumerate(is_early, 1) if not early or number % 10 == 0]
    assert len(is_early) > 30
    for dies_at in draw_cases(changes, 6):
        shutil.rmtree(job.registry.root)
        shutil.copytree(backup, job.registry.root)
        assert run_until_killed(job.erase, dies_at, job.registry.root), dies_at
        job.production.predict(job.lake[5])
        job.erase()
        assert "person-3-2." not in find_tags(job.registry.root), dies_at
        assert {"000002", "000003"} <= job.registry.read_status().withdrawn.keys(), dies_at


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_corrected_labels_leave_the_target_statistics(tmp_path, policy):
    def draw(day, is_spoiled=False):
        rng = np.random.default_rng(day)
        shops = rng.integers(0, 150, 400)
        labels = np.abs(np.sin(shops)) if is_spoiled else np.sin(shops)
        return pa.table({"x": [f"s{shop}" for shop in shops], "z": rng.normal(size=400), "y": labels})

    def sum_labels(is_spoiled):
        # An update drops the values that are rare in its own rows, which a recount of all rows would keep.
        data = {"target_statistics": True, "valid_fraction": 0.0, "min_category_count": 1}
        sections = {"data": data, "training": {"epochs": 1}}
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
