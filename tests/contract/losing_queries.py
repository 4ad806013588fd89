"""`transform` keeps its contract if shuffle files are lost while it runs. See test_lost_shuffles.py."""

import pytest

from tests.contract.test_scoring_contract import STEPS, check, collect, compose
from tests.contract.test_scoring_contract import _expensive as _expensive
from tests.contract.test_scoring_contract import model as model
from tests.contract.test_scoring_contract import rows as rows
from tests.support.lost_shuffles import RETRY_CHECK, ShuffleLoss


@pytest.mark.parametrize("seed", range(len(STEPS), 2 * len(STEPS)))
def test_transform_equals_a_plain_udf(spark, rows, model, seed, tmp_path):
    query = compose(rows, seed)
    expected = collect(query.df.withColumn("prediction", model.predict_udf()("text")))
    scored = model.transform(query.df)
    loss = ShuffleLoss(spark, tmp_path / "loss", tasks=1)
    spark.conf.set(RETRY_CHECK, "false")  # as before Spark 4.3, which aborts some jobs instead of changing their rows
    actual = collect(scored.mapInArrow(loss, scored.schema))
    assert loss.count == 1
    check(query, actual, expected)
