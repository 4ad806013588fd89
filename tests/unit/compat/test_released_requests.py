"""Every request that a release scored gets that prediction again, and what it rightly refused is still refused."""

from __future__ import annotations

import pytest

from tests.support.released_requests import OMISSIONS, send_requests
from tests.support.releases import GOLDEN, read_records

pytestmark = pytest.mark.long

RECORDS = read_records("requests.json")
FAULTY_OMISSIONS = "50bbc7ed"  # 0.5.0 answered omitted fields with 400, or with null


def approximate(value):
    """Return JSON data that also equals data whose floats are rounded differently."""
    if isinstance(value, dict):
        return {name: approximate(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(approximate, value))
    return pytest.approx(value, rel=1e-4, abs=1e-5) if isinstance(value, float) else value


def is_scored(prediction):
    return any(map(is_scored, prediction.values())) if isinstance(prediction, dict) else prediction is not None


def keeps_scored_rows(old, new):
    before = old["reply"].get("predictions", [])
    after = new["reply"].get("predictions", [])
    return all(after[i : i + 1] == [approximate(row)] for i, row in enumerate(before) if is_scored(row))


def keeps_response(old, new):
    """Return whether the status and the reply are the same. A reply may gain keys."""
    if old["status"] == 500:  # 0.4.0 crashed if all rows were empty
        return new["status"] == 400
    reply = {key: new["reply"].get(key) for key in old["reply"]}
    return (new["status"], reply) == (old["status"], approximate(old["reply"]))


@pytest.mark.parametrize(("release", "server"), RECORDS)
def test_requests_get_the_replies_of_the_release(release, server):
    recorded = RECORDS[release, server]
    responses = send_requests(GOLDEN / release, server, {name: old["body"] for name, old in recorded.items()})
    changes = []
    for name, old in recorded.items():
        is_kept = keeps_scored_rows if release == FAULTY_OMISSIONS and name in OMISSIONS else keeps_response
        if not is_kept(old, responses[name]):
            changes.append(f"{name}: {old} now gets {responses[name]}")
    assert not changes, "\n".join(changes)


@pytest.mark.parametrize("server", ["tabular/model", "served/skip"])
def test_the_faults_of_0_5_0_are_detected(server):
    sound = RECORDS["aa9326b4", server]["last_row_omits"]
    faulty = RECORDS[FAULTY_OMISSIONS, server]["last_row_omits"]
    assert all(map(is_scored, sound["reply"]["predictions"]))
    assert not keeps_scored_rows(sound, faulty)
    assert not keeps_response(sound, faulty)
