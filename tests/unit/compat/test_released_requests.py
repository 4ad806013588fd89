"""`sparkdl serve` scores each documented form of request with each kind of model, and refuses invalid ones."""

from __future__ import annotations

import json

import pytest

from tests.support.released_requests import send_requests
from tests.support.releases import GOLDEN

pytestmark = pytest.mark.long

MODELS = GOLDEN / "83669e3f"
# For the arguments of each server, with paths below MODELS: the body, the status and the reply of each request.
EXPECTED = json.loads((GOLDEN.parent / "requests.json").read_text())


def approximate(value):
    """Return JSON data that also equals data whose floats are rounded differently."""
    if isinstance(value, dict):
        return {name: approximate(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(approximate, value))
    return pytest.approx(value, rel=1e-4, abs=1e-5) if isinstance(value, float) else value


@pytest.mark.parametrize("server", EXPECTED)
def test_requests_get_the_expected_replies(server):
    responses = send_requests(MODELS, server, {name: each["body"] for name, each in EXPECTED[server].items()})
    for name, expected in EXPECTED[server].items():
        reply = {key: responses[name]["reply"].get(key) for key in expected["reply"]}  # a reply may have more keys
        assert (responses[name]["status"], reply) == (expected["status"], approximate(expected["reply"])), name
