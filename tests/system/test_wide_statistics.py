"""Statistics of any size reach the driver in task results of a bounded size."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl import DataSpec
from sparkdl.data import Number
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.spark.materialize import write_shards
from sparkdl.lake.validation.statistics import ColumnNamesByType, profile_rows

pytestmark = pytest.mark.long

NAMES = tuple(f"x{i}" for i in range(260))  # whose sample of 10,000 rows takes 28 MB as JSON
MAX_RESULT_BYTES = 18e6


@pytest.fixture(scope="module")
def table():
    rng = np.random.default_rng(0)
    return pa.table({name: rng.normal(size=10_000) for name in NAMES} | {"y": np.arange(10_000) % 2})


@pytest.fixture
def df(spark, table, tmp_path):
    """The table. Afterwards, checks the size of the results of every stage that the test has run."""
    pq.write_table(table, tmp_path / "rows.parquet", use_dictionary=False)
    context = spark.sparkContext
    context.addJobTag(tmp_path.name)
    yield spark.read.parquet(str(tmp_path / "rows.parquet"))
    context.removeJobTag(tmp_path.name)
    scala = context._jsc.sc()
    scala.listenerBus().waitUntilEmpty()
    jobs = map(context.statusTracker().getJobInfo, scala.statusTracker().getJobIdsForTag(tmp_path.name))
    # A long session forgets its skipped stages first, which have no results.
    stages = [stage for job in jobs for stage in job.stageIds if context.statusTracker().getStageInfo(stage)]
    sizes = [scala.statusStore().lastStageAttempt(stage).resultSize() for stage in stages]
    assert 1e6 < max(sizes) < MAX_RESULT_BYTES


def test_single_shard_has_the_preprocessing_of_a_local_fit(df, table, tmp_path):
    spec = DataSpec(NAMES, "y", numbers=Number(scale="quantile"))
    with write_shards(df, spec, 1) as far, write_local_shards(table.to_batches(), spec, 1, str(tmp_path)) as near:
        assert far.info.preprocess.to_json() == near.info.preprocess.to_json()
        path = Path(far.handles[0].train.path)
        assert list(path.parent.glob("shard-*")) == [path]


def test_profile_of_a_retraining_run_has_all_rows(df, table):
    profile = profile_rows(df, "y", ColumnNamesByType(NAMES, (), ()), [""])
    assert profile.rows == {"0": 5000, "1": 5000}
    np.testing.assert_array_equal(np.sort(profile.sample.feature_matrix[:, -1]), np.sort(table[NAMES[-1]]))
