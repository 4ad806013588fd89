"""A fit or a search of any task that a release began continues today, and ends as it would have in that release."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from sparkdl.apps.tabular import networks
from sparkdl.tasks.registry import BUILT_IN
from tests.support import released_runs
from tests.support.draws import GRID
from tests.support.quality import UNRELEASED_PROGRAMS
from tests.support.releases import GOLDEN, PREVIOUS_RELEASE, RELEASES, read_records

pytestmark = pytest.mark.usefixtures("one_core")

CHECKPOINTS = read_records("checkpoints.json")
JOURNALS = read_records("journals.json")


def select_distinct(records):
    """Return the keys of the records to run. Of releases with equal results, the oldest and the last suffice."""
    newest_first = [key for release in reversed(RELEASES) for key in records if key[0] == release]
    oldest = {(key[1], repr(records[key])): key for key in newest_first}.values()
    return [key for key in records if GRID == "all" or key[0] == PREVIOUS_RELEASE or key in oldest]


TOLERANCE = {"rtol": 1e-4, "atol": 1e-5}  # the weights are in float64, but some inputs are in float32


@pytest.fixture
def restore(release, name, tmp_path, monkeypatch):
    """Return a function that copies the case's checkpoints or journal to the relative path that they had."""
    monkeypatch.chdir(tmp_path)
    released_runs.copy_encoder()
    return lambda kind: shutil.copytree(GOLDEN / release / kind / name, Path(kind, name))


def test_every_task_has_a_case_and_every_case_its_records():
    assert released_runs.TASKS.keys() >= BUILT_IN
    unreleased = UNRELEASED_PROGRAMS.keys()  # no release has records of those
    assert {name for _, name in JOURNALS} == released_runs.TASKS.keys() - unreleased
    assert {name for _, name in CHECKPOINTS} == {*released_runs.FITS, released_runs.COMMAND} - unreleased


@pytest.mark.long
def test_the_next_release_can_record_the_new_tasks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    released_runs.copy_encoder()
    for name in ("regression", *sorted(UNRELEASED_PROGRAMS.keys() & released_runs.TASKS.keys())):
        expected = released_runs.record_checkpoint(tmp_path / "record", name)
        model = released_runs.train(name, Path("checkpoints", name))
        np.testing.assert_allclose(released_runs.score(name, model), expected, **TOLERANCE)
        assert len(released_runs.record_journal(tmp_path / "record", name)["scores"]) == len(released_runs.RATES)


@pytest.mark.long
@pytest.mark.parametrize(("release", "name"), select_distinct(CHECKPOINTS))
def test_fit_continues_from_the_checkpoint(release, name, restore):
    folder = restore("checkpoints")
    (start,) = folder.glob("step-*")
    finished = {int(path.stem) for path in folder.glob("networks/*")}
    with mock.patch.object(networks, "train_network", wraps=networks.train_network) as train_network:
        model = released_runs.train(name, folder)
    assert min(folder.glob("step-*")) == start, "A fit from scratch writes earlier checkpoints."
    assert finished.isdisjoint(call.args[1].number for call in train_network.call_args_list)
    # This checkpoint does not store the options of its Muon, so its fit finishes with today's.
    tolerance = {"rtol": 0.05} if (release, name) == ("aa9326b4", "bagged") else TOLERANCE
    np.testing.assert_allclose(released_runs.score(name, model), CHECKPOINTS[release, name], **tolerance)


@pytest.mark.long
@pytest.mark.parametrize(("release", "name"), select_distinct(JOURNALS))
def test_search_runs_only_the_remaining_trial(release, name, restore):
    trials = []
    model = released_runs.search(name, restore("journals"), trials.append).model
    assert model.bound_task.name == name
    assert [(record.trial.number, record.error) for record in trials] == [(1, None)]
    expected = JOURNALS[release, name]
    np.testing.assert_allclose(trials[0].score, expected["scores"][1], **TOLERANCE)
    np.testing.assert_allclose(released_runs.score(name, model), expected["predictions"], **TOLERANCE)
