"""Commands exit with the codes that they had in each release, because schedulers act on them."""

from __future__ import annotations

import pytest

from tests.support.released_commands import run_lines
from tests.support.releases import GOLDEN, read_records

RECORDS = read_records("exit_codes.json")
# Of the releases with the same commands and codes, one is enough.
DISTINCT = {repr(codes): key for key, codes in RECORDS.items()}


@pytest.mark.parametrize(("release", "scenario"), DISTINCT.values())
def test_commands_exit_as_in_the_release(release, scenario, tmp_path, spark, monkeypatch):
    monkeypatch.chdir(tmp_path)  # `init` writes to the working directory
    recorded = RECORDS[release, scenario]
    assert run_lines(GOLDEN / release, tmp_path, [line for line, _ in recorded]) == recorded


def test_records_hold_the_code_of_each_error_and_alert():
    assert {code for codes in RECORDS.values() for _, code in codes} >= set(range(7))
