"""The pandas API on Spark, whose internals differ between versions."""

import warnings

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from tests.support.frames import QUICK


@pytest.mark.versions
def test_pandas_on_spark_keeps_its_categories_and_named_index(spark):
    rows = pd.DataFrame({"id": range(40), "x": np.linspace(-1, 1, 40), "y": pd.Categorical(["no"] * 20 + ["yes"] * 20)})
    rows["shop"] = pd.Categorical(["c", None, "a", "c"] * 10)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PySpark gives advice, and calls deprecated functions of pandas
        reason = "not applicable if PySpark's pandas API does not support this pandas"
        ps = pytest.importorskip("pyspark.pandas", reason=reason, exc_type=ImportError)
        frame = ps.from_pandas(rows.set_index("id"))
        model = sparkdl.fit(frame, "mlp", sparkdl.DataSpec(["x", "shop"], "y"), **QUICK)
        scored = model.transform(frame, output_types="plain").orderBy("id")
    assert model.classes == ("no", "yes")
    assert scored.columns == ["id", "x", "y", "shop", "prediction", "probability"]
    collected = scored.collect()
    assert [row.shop for row in collected[:3]] == ["c", None, "a"]
    np.testing.assert_allclose([row.probability for row in collected], model.predict(rows), rtol=1e-5)
    with pytest.raises(ConfigError, match="Call transform"):
        model.predict(frame)
