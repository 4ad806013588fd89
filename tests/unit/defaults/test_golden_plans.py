"""A released version of the defaults never changes, and a change of the newest version shows in its record."""

import pytest

from sparkdl.defaults.versions import NEWEST_VERSION
from tests.support.plans import NETWORKS, describe_plans, read_plans

OLDER = [pytest.param(version, marks=pytest.mark.long) for version in range(1, NEWEST_VERSION)]


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("version", [*OLDER, NEWEST_VERSION])
def test_plans_are_as_recorded(version, network):
    recorded = {name: plan for name, plan in read_plans(version).items() if name.split()[0] == network}
    assert describe_plans(network, version) == recorded
