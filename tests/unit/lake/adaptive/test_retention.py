"""How many versions a registry keeps when labels are delayed."""

from __future__ import annotations

import pytest

from sparkdl.lake.adaptive.retention import extend_retention
from tests.support.lakes import Nights


@pytest.mark.parametrize(("delay", "keep", "expected"), [(32, None, 33), (5, None, 30), (32, 30, 30)])
def test_the_default_keeps_the_version_from_before_the_unlabeled_partitions(tmp_path, delay, keep, expected):
    nights = Nights(tmp_path, {}, lake={"label_delay": delay}, registry={"keep": keep})
    for day in range(1, 36):
        nights.registry.publish(lambda _: None, {"as_of": str(day), "policy": "adaptive"})
    assert extend_retention(nights.configure(), nights.registry).keep == expected
