"""The work of a fit grows in proportion to the number of columns."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.fitting.run import _leaks


@pytest.mark.long
def test_the_search_for_leaks_describes_the_records_once():
    rows = pd.DataFrame(np.random.default_rng(0).normal(size=(200, 8))).add_prefix("c")
    rows = rows.assign(shop=[*"ab"] * 100, y=rows.c0 + rows.c1 > 0)
    with mock.patch.object(_leaks, "build_record_dtype", wraps=_leaks.build_record_dtype) as build:
        sparkdl.fit(rows, {"name": "mlp", "hidden": [4]}, label="y", epochs=1, workers=1, training={"dashboard": False})
    assert build.call_count == 1
