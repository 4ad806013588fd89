"""A change of a default shows in the record of the plans."""

import json

import pytest

from tests.support.plans import GOLDEN, NETWORKS, describe_plans


@pytest.mark.parametrize("network", NETWORKS)
def test_plans_are_as_recorded(network):
    recorded = {name: plan for name, plan in json.loads(GOLDEN.read_text()).items() if name.split()[0] == network}
    assert describe_plans(network) == recorded
