"""Ensembles and knowledge distillation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from test_search import people

import sparkdl
from sparkdl import Training, nn
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.errors import ConfigError
from sparkdl.optim import Adam
from sparkdl.train.step.distillation import Teacher
from sparkdl.tuning import distill, ensemble, fit_ensemble
from tests.support.reference import blobs

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = sparkdl.DataSpec(("features",), "label", valid_fraction=0.25)
TABLE = sparkdl.DataSpec(("age", "job"), "y")
TABULAR = TabularModelPreset({"members": 2, "hidden": 8, "dim": 4})


def fits(rows: Any, spec: sparkdl.DataSpec, nets: list[Any], **settings: Any) -> list[sparkdl.TrainedModel]:
    return [
        sparkdl.fit(rows, net, spec, training=Training(epochs=2, seed=seed), workers=1, **settings)
        for seed, net in enumerate(nets)
    ]


@pytest.mark.parametrize("kind", ["classes", "values", "members"])
@pytest.mark.quick_sample
def test_ensemble_predicts_the_mean_and_is_a_model_like_any_other(kind: str, tmp_path: Path) -> None:
    if kind == "members":
        rows: Any = people(80)
        models = fits(rows, TABLE, [TABULAR, TABULAR])
    else:
        rows = blobs(80)
        width = nn.Sequential((nn.Dense(5), nn.BatchNorm(), nn.ReLU(), nn.Dense(3 if kind == "classes" else 1)))
        loss = nn.MSE() if kind == "values" else nn.SoftmaxCrossEntropy()
        models = fits(rows, SPEC, [width, nn.Dense(width.layers[-1].units)], loss=loss)  # type: ignore[attr-defined]
    whole = ensemble(models)
    expected = np.mean([model.predict(rows) for model in models], axis=0)
    np.testing.assert_allclose(whole.predict(rows), expected, rtol=1e-5, atol=1e-6)
    whole.save(str(tmp_path / "model"))
    loaded = sparkdl.load(str(tmp_path / "model"))
    np.testing.assert_array_equal(loaded.predict(rows), whole.predict(rows))
    assert loaded.evaluate(rows) == whole.evaluate(rows)


def test_plain_and_multi_member_networks_can_be_combined() -> None:
    rows = people(80)
    two = fits(rows, TABLE, [TABULAR])[0]
    info = two.data
    plain = sparkdl.TrainedModel(
        nn.Model(
            nn.Sequential((nn.TableEmbedding(info.shape.parts, 2), nn.Dense(2))), nn.SoftmaxCrossEntropy(), info.shape
        ),  # type: ignore[attr-defined]
        np.empty(0),
        info,
    )
    params = plain.model.init(np.random.default_rng(0))
    plain = sparkdl.TrainedModel(plain.model, params, info)
    whole = ensemble([two, plain])
    np.testing.assert_allclose(whole.predict(rows), (two.predict(rows) + plain.predict(rows)) / 2, rtol=1e-5)


def test_incompatible_models_are_rejected() -> None:
    a = fits(blobs(40), SPEC, [nn.Dense(3)])[0]
    b = fits(blobs(40, width=5), SPEC, [nn.Dense(3)])[0]
    with pytest.raises(ConfigError, match="model 1 differs from the first"):
        ensemble([a, b])
    with pytest.raises(ConfigError, match="at least one"):
        ensemble([])


def test_fit_ensemble_trains_all_members() -> None:
    rows, training = blobs(80), Training(epochs=2, seed=5)
    plain = sparkdl.DataSpec(("features",), "label")  # without validation rows
    net = nn.Sequential((nn.Dense(4), nn.Tanh(), nn.Dense(3)))
    whole = fit_ensemble(rows, net, plain, 3, training=training, optimizer=Adam(0.02), slots=2)
    alone = [
        sparkdl.fit(rows, net, plain, training=Training(epochs=2, seed=seed), optimizer=Adam(0.02), workers=1)
        for seed in (5, 6, 7)
    ]
    expected = np.mean([model.predict(rows) for model in alone], axis=0)
    np.testing.assert_allclose(whole.predict(rows), expected, rtol=1e-5)


@pytest.mark.parametrize("members", [None, 3])
@pytest.mark.parametrize("kind", ["classes", "values"])
def test_distillation_gradient_matches_finite_differences(kind: str, members: int | None) -> None:
    rng, rows = np.random.default_rng(0), 4
    inner: nn.Loss = nn.SoftmaxCrossEntropy() if kind == "classes" else nn.MSE()
    loss = inner if members is None else nn.MemberMean(inner)
    outputs = 3 if kind == "classes" else 1
    teacher = Teacher(nn.Model(nn.Dense(outputs), inner, (5,)), rng.standard_normal(6 * outputs), 3.0, 0.7)
    y = rng.integers(3, size=rows) if kind == "classes" else rng.standard_normal((rows, 1))
    w, targets = rng.random(rows), teacher.compute_soft_targets(rng.standard_normal((rows, 5)))
    z = rng.standard_normal((rows, *([] if members is None else [members]), outputs))
    _, weight, dz = teacher.loss(loss, targets, z, y, w)
    assert weight == pytest.approx(w.sum())
    step = rng.standard_normal(z.shape)
    up, down = (teacher.loss(loss, targets, z + h * step, y, w)[0] for h in (1e-5, -1e-5))
    assert (up - down) / 2e-5 == pytest.approx(float((dz * step).sum()), rel=1e-6)


@pytest.mark.long
def test_student_learns_teacher_predictions() -> None:
    """The labels are noise, so only the teacher carries signal."""
    rows = blobs(200)
    teacher = fits(rows, SPEC, [nn.Dense(3)], optimizer=Adam(0.1))[0]
    noise = rows.set_column(1, "label", [np.random.default_rng(1).integers(3, size=200)])
    common: dict[str, Any] = {"training": Training(epochs=30, batch_size=32), "optimizer": Adam(0.05), "workers": 2}
    taught = distill(teacher, noise, nn.Dense(3), soft=1.0, **common)
    p, q = teacher.predict(rows), taught.model.predict(rows)
    assert np.abs(p - q).max() < 0.05
    assert taught.model.classes == teacher.classes
    assert taught.teacher["accuracy"] == pytest.approx(taught.student["accuracy"], abs=0.05)
    text = str(taught).splitlines()
    assert text[0].split() == ["teacher", "student"]
    assert text[-1].split() == ["parameters", "21", "21"]


@pytest.mark.long
def test_ensemble_distills_into_small_network() -> None:
    rows = people(400)
    teacher = fit_ensemble(rows, TABULAR, TABLE, 2, training=Training(epochs=12, batch_size=32))
    net = TabularModelPreset({"members": 1, "hidden": 8, "dim": 3})
    small = distill(teacher, rows, net, training=Training(epochs=40, batch_size=32), workers=1)
    assert small.model.params.size < teacher.params.size / 2
    p, q = teacher.predict(rows)[:, 0], small.model.predict(rows)[:, 0]
    assert np.corrcoef(p, q)[0, 1] > 0.9
    with pytest.raises(ConfigError, match="mixup"):
        distill(teacher, rows, nn.Dense(2), training=Training(mixup=0.2))
