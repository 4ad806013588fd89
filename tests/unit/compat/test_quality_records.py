"""The records of the quality programs are complete, and precise enough to show a worse model."""

import math

import pytest

import sparkdl
from sparkdl.tasks.registry import BUILT_IN
from tests.support import quality
from tests.support.quality_records import LATEST, RECORDS, TOLERANCE, choose_seeds, compute_spread, list_better_releases


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_tolerance_is_three_standard_errors_from_no_change_and_from_ten_percent(name):
    standard_error = compute_spread(name) / math.sqrt(len(choose_seeds(name)))
    assert 3 * standard_error < min(TOLERANCE, 0.1 - TOLERANCE)


def test_every_task_has_a_program_and_every_program_its_records():
    assert quality.PROGRAMS.keys() | quality.UNRELEASED_PROGRAMS.keys() >= BUILT_IN
    assert LATEST.keys() == quality.PROGRAMS.keys()
    assert RECORDS["0.2.0"].keys() == quality.PROGRAMS.keys() - quality.FIRST_VERSIONS.keys()
    assert not (quality.UNRELEASED_PROGRAMS and sparkdl.__version__ in RECORDS)


@pytest.mark.long
def test_unreleased_programs_keep_their_limits():
    assert [name for name, (run, limit) in quality.UNRELEASED_PROGRAMS.items() if not run(seed=0).error < limit] == []


@pytest.mark.parametrize("name", ["ids_as_float_strings", "ids_in_an_mlp", "ordered_ids"])
def test_limits_reject_the_identifiers_of_0_3_0(name):
    for error in RECORDS["0.3.0"][name]["errors"]:
        assert {"0.2.0", "0.4.0"} <= {*list_better_releases(name, error)}
