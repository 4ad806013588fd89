"""A text model scores a text that says nothing by the labels' prior."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn

pytestmark = pytest.mark.usefixtures("one_core")

TOPICS = np.arange(300) % 10
AMOUNTS = np.where(TOPICS < 2, 50.0, 10.0)
ROWS = pd.DataFrame(
    {
        "text": [f"{'abcdefghij'[topic] * 3}{row % 7} row{row}" for row, topic in enumerate(TOPICS)],
        "kind": np.minimum(TOPICS, 2),
        "amount": AMOUNTS,
        "rare": TOPICS < 2,
        "common": TOPICS < 9,
        "tags": [["a"] * (topic < 2) + ["b"] * (topic < 9) for topic in TOPICS.tolist()],
        "weight": np.where(TOPICS == 0, 11.0, 1.0),
    }
)
# The label, further arguments, the prior and the tolerance.
CASES = {
    "classes": ("kind", {}, [0.1, 0.1, 0.8], 0.05),
    "mlp": ("kind", {"net": "mlp"}, [0.1, 0.1, 0.8], 0.05),
    "sample weights": ("kind", {"weight": "weight"}, [0.55, 0.05, 0.4], 0.05),
    "class weights": ("kind", {"loss": nn.SoftmaxCrossEntropy(class_weights=[11, 1, 1])}, [0.55, 0.05, 0.4], 0.05),
    "tags": ("tags", {}, [0.2, 0.9], 0.05),
    "several labels": (["rare", "common"], {}, [0.2, 0.9], 0.05),
    "mean": ("amount", {"loss": "mse"}, [18], 2),
    "median": ("amount", {"loss": "mae"}, [10], 2),
    "quantiles": ("amount", {"loss": nn.Quantile([0.5, 0.9])}, [10, 50], 4),
}
QUICK_CASES = ("classes", "median")


@pytest.mark.parametrize(
    ("label", "options", "prior", "tolerance"),
    [
        pytest.param(*case, id=name, marks=() if name in QUICK_CASES else pytest.mark.long)
        for name, case in CASES.items()
    ],
)
@pytest.mark.quick_sample
def test_blank_and_unknown_text_get_the_prior(
    label: Any, options: dict[str, Any], prior: list[float], tolerance: float
) -> None:
    arguments = {"net": "tabular"} | options
    columns = {"text": {"kind": "text", "dim": 4}}
    spec = sparkdl.DataSpec("text", label, columns=columns, weight=arguments.pop("weight", None), valid_fraction=0.0)
    model = sparkdl.fit(ROWS, spec=spec, training={"epochs": 10, "dashboard": False}, workers=1, **arguments)
    for prediction in model.predict({"text": ["", " \t\n", None, "zzz qqq"]}):
        np.testing.assert_allclose(prediction, prior, atol=tolerance)
