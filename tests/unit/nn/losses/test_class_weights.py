"""Class weights given by label, in a configuration, or as "balanced"."""

from __future__ import annotations

import json
import pickle
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.config import from_dict
from sparkdl.nn import MSE, Joint, SoftmaxCrossEntropy
from sparkdl.nn.codec import decode_loss, encode
from tests.support.case_groups import within

RNG = np.random.default_rng(3)


def weights(given: Any, classes: Any, counts: Any = None) -> Any:
    return SoftmaxCrossEntropy(class_weights=given).with_resolved_class_weights(classes, counts).class_weights


@within(
    "case",
    [
        ({0: 1.0, 1: 5.0}, (0, 1), (1, 5)),
        ({7: 1, 3: 5}, (3, 7), (5, 1)),
        ({"3": 5, "7": 1}, (3, 7), (5, 1)),  # as TOML has it
        ({"0.5": 5, 2: 1}, (0.5, 2.0), (5, 1)),
        ({"true": 5, "false": 1}, (False, True), (1, 5)),
        ({True: 5, False: 1}, (False, True), (1, 5)),
        ({"spam": 5, "ham": 1}, ("ham", "spam"), (1, 5)),
        ({"1": 5, "01": 1}, ("01", "1"), (1, 5)),
        ([(3, 5.0), (7, 1.0)], (3, 7), (5, 1)),
        ((2.0, 3.0), (3, 7), (2, 3)),
        (None, (3, 7), None),
    ],
)
def test_weights_are_matched_by_label(case: tuple[Any, tuple[Any, ...], tuple[float, ...] | None]) -> None:
    given, classes, expected = case
    assert weights(given, classes) == expected


@pytest.mark.parametrize(
    ("given", "classes", "message"),
    [
        ({0: 1, 1: 5}, (1, 2), r"has a weight for 0, which is not one of the classes 1, 2"),
        ({"0": 1, "x": 5}, (0, 1), r"has a weight for 'x', which is not one of the classes 0, 1"),
        ({1: 5}, (0, 1, 2), r"needs a weight for each class; it has none for 0, 2"),
        ({1: 5}, ("1", "2"), r"has a weight for 1, which is not one of the classes '1', '2'"),
        ({1: 5, "1": 2, 0: 1}, (0, 1), r"two weights for the label 1"),
        ("balanced", (0, 1), r"needs the number of rows per class"),
    ],
)
def test_mismatched_labels_are_reported(given: Any, classes: tuple[Any, ...], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        weights(given, classes)


@pytest.mark.parametrize("given", [{0: -1.0}, {0: float("nan")}, {0: "much"}, [1, "x"], "even", {}, 3])
def test_weights_are_checked_when_given(given: Any) -> None:
    with pytest.raises(ValueError, match="class_weights="):
        SoftmaxCrossEntropy(class_weights=given)


def test_balanced_weights_are_n_over_k_n_k() -> None:
    assert weights("balanced", ("a", "b", "c"), (10, 30, 60)) == pytest.approx((100 / 30, 100 / 90, 100 / 180))
    assert weights("balanced", (0, 1, 2), (30, 0, 10)) == pytest.approx((40 / 60, 0, 40 / 20))  # 1 has no rows


def test_keys_are_class_indices_without_labels() -> None:
    z, y = RNG.standard_normal((6, 3)), np.array([0, 1, 2, 1, 0, 2])
    by_index, plain = (SoftmaxCrossEntropy(class_weights=w) for w in ({2: 3.0, 0: 1.0, 1: 5.0}, (1.0, 5.0, 3.0)))
    for got, expected in zip(by_index(z, y, None), plain(z, y, None), strict=True):
        np.testing.assert_array_equal(got, expected)
    with pytest.raises(ValueError, match="2 class_weights for 3 outputs"):
        SoftmaxCrossEntropy(class_weights={0: 1, 1: 5})(z, y, None)
    joint = Joint((by_index, MSE()), ((3,), (1,)))
    assert joint(np.c_[z, z[:, :1]], np.c_[y, z[:, 0]], None)[0] == pytest.approx(plain(z, y, None)[0])


@pytest.mark.parametrize("given", [{"a": 1.0, "b": 5.0}, "balanced"])
def test_loss_with_label_weights_is_serializable(given: Any) -> None:
    loss = SoftmaxCrossEntropy(class_weights=given)
    assert pickle.loads(pickle.dumps(loss)) == loss
    assert hash(loss) == hash(SoftmaxCrossEntropy(class_weights=given))
    assert decode_loss(json.loads(json.dumps(encode(loss)))) == loss


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"0": 1, "1": 5.0}, {"0": 1.0, "1": 5.0}),
        ([1, 5.0], (1.0, 5.0)),
        ([["a", 1], ["b", 5.0]], {"a": 1.0, "b": 5.0}),
        ("balanced", "balanced"),
    ],
)
def test_config_accepts_weights_by_label(given: Any, expected: Any) -> None:
    tables = {
        "data": {"train": "x.csv", "features": ["x"], "label": "y"},
        "model": {"name": "mlp"},
        "loss": {"name": "softmax_cross_entropy", "class_weights": given},
    }
    assert from_dict(tables, "c.toml").loss == SoftmaxCrossEntropy(class_weights=expected)


@pytest.mark.parametrize("labels", [(1, 2), ("ham", "spam")])
@pytest.mark.usefixtures("one_core")
@pytest.mark.quick_sample
def test_fit_applies_class_weights(labels: tuple[Any, Any]) -> None:
    """With uninformative features, the predictions equal the weighted label frequencies."""
    y = [labels[i % 4 == 0] for i in range(40)]  # 3 of 4 are labels[0]
    table = pa.table({"x": np.zeros(40), "y": y})
    spec, net = sparkdl.DataSpec(features=("x",), label="y"), sparkdl.nn.Dense(2)
    loss = SoftmaxCrossEntropy(class_weights={labels[1]: 6.0, labels[0]: 1.0})
    training, optimizer = sparkdl.Training(epochs=10, batch_size=40), sparkdl.optim.SGD(lr=1.0)
    model = sparkdl.fit(table, net, spec, loss=loss, training=training, optimizer=optimizer, workers=2)
    assert model.model.predict(model.params, np.zeros((1, 1), np.float32))[0] == pytest.approx([1 / 3, 2 / 3], abs=0.05)
    assert model.model.loss.class_weights == (1.0, 6.0)
    with pytest.raises(sparkdl.errors.ConfigError, match=r"has a weight for 0, which is not one of the classes"):
        sparkdl.fit(table, net, spec, loss=SoftmaxCrossEntropy(class_weights={0: 1.0, 1: 6.0}), workers=1)
