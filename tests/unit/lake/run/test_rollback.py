"""A rollback holds until a person accepts the data, and pins and forced promotions are on record."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from sparkdl.__main__ import main
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.registry.run_records import read_all_run_records
from tests.support.traced_lake import TracedJob, find_tags

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    job = TracedJob(tmp_path_factory.mktemp("rollback"), 6, evaluation={"margin": 100.0})
    job.run(2)
    job.run(3)
    return job


@pytest.fixture
def job(original, tmp_path):
    """Version 1 has learned the partitions 1 and 2, and version 2, which is in production, partition 3."""
    return original.copy_to(tmp_path)


def list_actions(job):
    return [(entry.action, entry.version) for entry in job.registry.read_log()]


def test_later_runs_leave_out_what_the_withdrawn_version_learned(job):
    job.registry.rollback(reason="wrong prices")
    result = job.run(4)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 4], [3])
    assert "a rollback keeps out the rows of 3" in str(result)
    job.run_from_scratch(5, checks={"quarantine": False})
    assert not find_tags(job.registry.get_production_version().folder) & {*job.lake[3]["tag"].to_pylist()}
    assert job.registry.read_status().withdrawn == {"000002": "wrong prices"}
    job.registry.accept(["3"], "the prices were right")
    job.run(6)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 4, 5, 6], [])


def test_a_run_with_only_held_data_says_why(job):
    job.registry.rollback()
    for day in (4, 5, 6):
        del job.lake[day]
    with pytest.raises(DataError, match=r"No new data.* A rollback keeps out the rows of 3\. Release"):
        job.run(4)


@pytest.mark.parametrize(
    ("change", "is_learned"),
    [("compact", False), ("delete_person", False), ("append", False), ("write", True)],
    ids=str,
)
def test_a_held_partition_is_learned_only_if_its_rows_are_replaced(job, change, is_learned):
    job.registry.rollback()
    getattr(job.lake, change)(3)
    job.run(4)
    assert (3 in job.list_learned(), job.list_quarantined()) == (is_learned, [] if is_learned else [3])


def roll_back_without_a_sketch(job, **fields):
    job.registry.rollback()
    (entry,) = job.registry.read_status().quarantine
    job.registry.update_quarantine([entry], [entry._replace(sketch="", **fields)])


@pytest.mark.parametrize("was_seen", [False, True])
def test_a_repaired_partition_is_learned_although_its_hold_has_no_sketch(job, was_seen):
    job.lake.write(3)
    seen = {"digest": job.lake.list_partitions("3").partitions[-1].digest}  # as after a run of 0.5.0
    roll_back_without_a_sketch(job, **(seen if was_seen else {}))
    job.run(4)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 4], [])


@pytest.mark.parametrize("change", [None, "compact", "append", "delete_person"])
def test_a_hold_without_a_sketch_gets_one_while_the_rows_remain(job, change):
    roll_back_without_a_sketch(job)
    if change:
        getattr(job.lake, change)(3)
    job.run(4)
    job.lake.delete_person(3)
    job.run(5)
    assert job.list_quarantined() == [3]
    job.lake.write(3)
    job.run(6)
    assert 3 in job.list_learned()


@pytest.mark.parametrize("has_all_files", [False, True])
def test_more_rows_release_a_hold_without_a_sketch_only_if_its_files_are_gone(job, has_all_files):
    roll_back_without_a_sketch(job)
    job.lake.append(3)
    list_partitions = job.lake.list_partitions
    job.lake.list_partitions = lambda day: replace(list_partitions(day), has_all_files=lambda _: has_all_files)
    job.run(4)
    assert job.list_quarantined() == ([3] if has_all_files else [])


def test_an_erasure_releases_no_hold_without_a_sketch(job):
    roll_back_without_a_sketch(job)
    for day in (2, 3):
        job.lake.delete_person(day)
    job.erase(as_of="4")
    job.run(5)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 4, 5], [3])


def test_a_hold_outlasts_the_deletion_of_its_partition(job):
    job.registry.rollback()
    backup = job.lake.pop(3)
    job.run(4)
    job.lake.write(3, backup)
    job.run(5)
    assert job.list_learned() == [1, 2, 4, 5]


def test_restoring_a_spoiled_partition_ends_its_hold(job):
    backup = job.lake[1]
    job.lake.write(1)
    job.run(4)
    job.registry.rollback()
    assert job.list_quarantined() == [1, 4]
    job.lake.write(1, backup)
    job.run(5)
    assert job.list_quarantined() == [4]


def test_checks_accept_releases_a_hold_unless_it_predates_the_rollback(job):
    job.run(4, checks={"accept": [4]})
    job.registry.rollback("1")
    job.run(5, checks={"accept": [3, 4]})
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 5], [4])


def test_force_accepts_only_the_partitions_of_the_run_that_it_repeats(job):
    job.run(4)
    job.registry.rollback("1")
    assert "which accepts the data that the rollback keeps out" in str(job.run(4))
    assert "--force accepts partition 4" in str(job.run(4, force=True))
    job.run(5, force=True)
    assert job.list_learned() == [1, 2, 4, 5]


def test_undoing_a_rollback_ends_the_withdrawal(job):
    job.run(4)
    job.registry.rollback("1")
    job.registry.force_promotion(3, "a false alarm")
    status = job.registry.read_status()
    assert (status.withdrawn, status.quarantine) == ({}, ())


def test_a_rollback_by_an_earlier_release_holds_too(job):
    job.registry.rollback(reason="before the upgrade")
    for path in Path(job.registry.root, "serving").iterdir():
        stored = json.loads(path.read_text())
        path.write_text(json.dumps({key: stored[key] for key in stored.keys() - {"status", "action", "crc32"}}))
    job.run(4)
    assert (job.list_learned(), job.registry.read_status().withdrawn) == ([1, 2, 4], {"000002": "before the upgrade"})


def test_a_damaged_version_can_be_rolled_back_and_does_not_bring_back_a_withdrawn_one(job, caplog):
    Path(job.registry.version(2).folder, "manifest.json").write_text("{")
    job.registry.rollback()
    assert "Version 000002 has no readable manifest" in caplog.text
    job.run(4)
    assert job.list_learned() == [1, 2, 4]
    job.run(5)
    job.registry.rollback()
    Path(job.registry.version(3).folder, "version.json").write_text("{")
    assert job.registry.get_production_version().name == "000001"


def test_a_rollback_to_a_version_without_a_manifest_holds_the_later_partitions(job):
    Path(job.registry.version(1).folder, "manifest.json").write_text("{")
    job.registry.rollback()
    assert [entry.partition for entry in job.registry.read_status().quarantine] == ["3"]


def test_a_version_from_scratch_is_rolled_back_to_the_one_it_replaced(job):
    job.run_from_scratch(4, registry={"keep": 1})
    assert [version.name for version in job.registry.versions()] == ["000002", "000003"]
    assert job.registry.rollback().name == "000002"
    assert job.list_quarantined() == [4]


def test_a_pin_stops_promotions_but_not_people(job):
    job.registry.pin("an audit")
    result = job.run(4)
    assert result.decision == "kept"
    assert "was not promoted: production is pinned (an audit). Version 000002 stays" in str(result)
    job.registry.force_promotion(3, "approved")
    assert job.run(5).decision == "kept"
    job.registry.unpin()
    assert job.run(6).decision == "promoted"
    assert list_actions(job)[2:] == [("pin", "000002"), ("force", "000003"), ("unpin", "000003"), ("promote", "000005")]
    assert [promotion.version for promotion in job.registry.promotions()] == ["000001", "000002", "000003", "000005"]


def test_a_finding_is_on_record_although_nothing_was_promoted(job):
    job.lake.break_labels(4)
    job.run(4)
    job.run(4)
    assert list_actions(job)[2:] == [("quarantine", "000002")]
    job.registry.accept([4])
    job.run(4)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 3, 4], [])
    with pytest.raises(ConfigError, match=r"Only quarantined partitions can be accepted; got 4"):
        job.registry.accept([4])


def test_an_accepted_partition_is_checked_again_once_it_is_rewritten(job):
    job.registry.rollback()
    job.registry.accept([3])
    job.lake.break_labels(3)
    job.run(4)
    assert (job.list_learned(), job.list_quarantined()) == ([1, 2, 4], [3])


def test_a_run_keeps_a_hold_that_was_added_while_it_checked_the_data(job, monkeypatch):
    check = job.lake.check_data_quality

    def roll_back_once(*args):
        if not job.registry.read_status().withdrawn:
            job.registry.rollback()
        return check(*args)

    monkeypatch.setattr(job.lake, "check_data_quality", roll_back_once)
    job.lake.break_labels(4)
    assert job.run(5).decision == "kept"
    assert job.list_quarantined() == [3, 4]


def test_commands_record_their_reasons_and_update_the_page(job, capsys, caplog):
    def run(*arguments):
        assert main(["registry", arguments[0], job.registry.root, *arguments[1:]]) == 0
        return capsys.readouterr().out

    run("rollback", "--reason", "wrong prices")
    assert f"sparkdl registry accept {job.registry.root} 3" in caplog.text
    run("pin", "--reason", "the <audit>")
    _, first, second, _, _, held = run("list").splitlines()
    assert ("in production since" in first, first.endswith("pinned: the <audit>")) == (True, True)
    assert second.endswith("withdrawn: wrong prices")
    assert held.split(maxsplit=1) == ["3", "version 000002 learned it, and was withdrawn: wrong prices"]
    assert "the &lt;audit&gt;" in Path(job.registry.root, "index.html").read_text()
    run("accept", "3")
    run("promote", "2", "--reason", "a false alarm")
    run("unpin")
    assert run("list").splitlines()[-1].endswith("forced: a false alarm")
    with pytest.raises(SystemExit):
        run("promote", "1")


def test_old_run_records_expire_only_on_request(job):
    job.run(4)
    assert len(read_all_run_records(job.registry)) == 3
    job.run(5, registry={"keep_runs": 2})
    assert [record["as_of"] for record in read_all_run_records(job.registry)] == ["4", "5"]
    assert sorted(json.loads(Path(job.registry.root, "nights.json").read_text())) == ["4-1.json", "5-1.json", "crc32"]
