"""A classifier or a segmenter keeps its metrics and its labels with the user's own PyTorch loss."""

from __future__ import annotations

import io

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.errors import ConfigError

torch = pytest.importorskip("torch")

from tests.support.torch_training import assert_trained_alike, list_warnings  # noqa: E402

nn = torch.nn
F = nn.functional
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

X = torch.tensor(np.random.default_rng(0).normal(size=(16, 4)), dtype=torch.float32)
BITS = (X[:, :3] > 0).long()
ROWS = pd.DataFrame({"x": X.tolist(), "y": BITS[:, 0].tolist(), "bits": BITS.tolist()})
ROWS["name"] = np.array(["no", "yes"])[ROWS.y]
ROWS["tags"] = [[tag for tag, bit in zip("abc", row, strict=True) if bit] for row in ROWS.bits]
PIXELS = np.random.default_rng(0).integers(0, 256, (6, 4, 5, 3))
IMAGES = torch.tensor(PIXELS / 255, dtype=torch.float32).permute(0, 3, 1, 2)
MASKS = torch.tensor(PIXELS.argmax(3))


def fit(rows, module, spec=None, **options):
    training = {"epochs": 2, "batch_size": len(rows), "dashboard": False}
    return sparkdl.fit(rows, module, spec, optimizer=sparkdl.optim.SGD(0.1), training=training, workers=1, **options)


def focal(logits, y):
    losses = F.binary_cross_entropy_with_logits(logits.reshape(y.shape), y.float(), reduction="none")
    return ((1 - torch.exp(-losses)) ** 2 * losses).mean()


def dice(p, y):
    return 1 - (2 * (p * y).sum() + 1) / (p.sum() + y.sum() + 1)


def multiclass_dice(logits, y):
    return dice(logits.softmax(1), F.one_hot(y, 3).permute(0, 3, 1, 2))


def encode(pixels):
    file = io.BytesIO()
    Image.fromarray(np.uint8(pixels)).save(file, "PNG")
    return file.getvalue()


def fit_masks(module, masks, loss, **spec):
    rows = pd.DataFrame({"photo": list(map(encode, PIXELS)), "mask": list(map(encode, masks.numpy()))})
    return rows, fit(
        rows, module, sparkdl.DataSpec(["photo"], "mask", shape=(4, 5, 3), scale=1 / 255, **spec), loss=loss
    )


@pytest.mark.parametrize(
    "options",
    [{"task": "multilabel"}, {"metrics": ["accuracy"]}, {"label": "name"}],
    ids=lambda options: next(iter(options)),
)
def test_declared_classifier_with_one_logit_predicts_labels(options):
    module = nn.Linear(4, 1)
    options = {"label": "y", **options}
    model = fit(ROWS, module, features=["x"], loss=focal, **options)
    assert_trained_alike(model, module, lambda: focal(module(X), BITS[:, 0]))
    np.testing.assert_allclose(model.predict(ROWS), module(X).sigmoid().detach(), atol=1e-5)
    assert model.evaluate(ROWS)["accuracy"] == pytest.approx(
        np.mean(model.predict_labels(ROWS) == ROWS[options["label"]])
    )


@pytest.mark.parametrize("options", [{}, {"task": "classification"}, {"classes": [0, 1]}], ids=str)
def test_calls_that_a_release_accepted_keep_their_logits_and_name_the_setting(options, caplog):
    model = fit(ROWS, nn.Linear(4, 1), features="x", label="y", loss=focal, **options)
    np.testing.assert_allclose(model.predict(ROWS), model.to_torch()(X).detach(), atol=1e-5)
    assert 'metrics=["accuracy"]' in list_warnings(caplog)[0]


def test_probabilities_of_classes_get_no_second_softmax():
    module = nn.Sequential(nn.Linear(4, 2), nn.Softmax(1))
    model = fit(ROWS, module, sparkdl.DataSpec(["x"], "y"), loss=lambda p, y: F.nll_loss(p.log(), y))
    np.testing.assert_allclose(model.predict(ROWS), model.to_torch()(X).detach(), atol=1e-5)


def test_numpy_function_of_one_logit_names_the_task_that_gives_metrics():
    options = {"features": "x", "label": "y", "metrics": ["accuracy"]}
    options["loss"] = lambda z, y: np.logaddexp(0, z.reshape(y.shape)) - y * z.reshape(y.shape)
    with pytest.raises(ConfigError, match='"multilabel"'):
        fit(ROWS, "mlp", **options)
    model = fit(ROWS, "mlp", task="multilabel", **options)
    assert model.evaluate(ROWS)["accuracy"] == np.mean(model.predict_labels(ROWS) == ROWS.y)


def test_spark_classifier_takes_a_loss_of_one_logit(spark):
    from sparkdl.ml import NeuralNetworkClassifier

    df = spark.createDataFrame(ROWS[["x", "y"]].astype({"y": float}))
    module = nn.Linear(4, 1)
    options = {"maxIter": 2, "batchSize": 16, "numWorkers": 1, "optimizer": sparkdl.optim.SGD(0.1)}
    model = NeuralNetworkClassifier(network=module, loss=focal, featuresCol="x", labelCol="y", **options).fit(df)
    assert_trained_alike(model.trained, module, lambda: focal(module(X), BITS[:, 0]))
    assert model.transform(df).first().probability[1] == pytest.approx(module(X)[0].sigmoid().item(), abs=1e-5)


@pytest.mark.parametrize(("label", "task"), [("tags", None), ("bits", "multilabel")])
def test_probabilities_of_several_labels_get_no_second_sigmoid(label, task):
    module = nn.Sequential(nn.Linear(4, 3), nn.Sigmoid())
    model = fit(ROWS, module, sparkdl.DataSpec(["x"], label, task=task), loss=dice)
    assert_trained_alike(model, module, lambda: dice(module(X), BITS))
    np.testing.assert_allclose(model.predict(ROWS), module(X).detach(), atol=1e-5)
    assert model.evaluate(ROWS)["accuracy"] == pytest.approx(((module(X) > 0.5) == BITS).float().mean().item())


@pytest.mark.parametrize(
    ("layers", "loss"),
    [
        ([], lambda z, y: dice(z.sigmoid(), y)),
        ([], lambda z, y: dice(z.sigmoid(), y.unsqueeze(1))),
        ([], nn.BCEWithLogitsLoss()),
        ([nn.Sigmoid()], dice),
    ],
    ids=["logits", "adds the channel", "standard", "probabilities"],
)
def test_one_channel_segments_masks_of_0_and_255(layers, loss, tmp_path):
    module = nn.Sequential(nn.Conv2d(3, 1, 1), *layers)
    masks = (MASKS == 0).float()
    rows, model = fit_masks(module, 255 * masks, loss)
    compute = F.binary_cross_entropy_with_logits if isinstance(loss, nn.Module) else lambda z, y: dice(z.sigmoid(), y)
    assert_trained_alike(model, module, lambda: compute(module[0](IMAGES), masks[:, None]))
    model.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    p = module[0](IMAGES)[:, 0].sigmoid().detach().numpy()
    np.testing.assert_allclose(model.predict(rows), np.stack([1 - p, p], 3), atol=1e-5)
    np.testing.assert_array_equal(model.predict_labels(rows), 255 * (p > 0.5))
    pairs = [((p > 0.5) == k, masks.numpy() == k) for k in (0, 1)]
    assert model.evaluate(rows)["mean_iou"] == pytest.approx(np.mean([(a & b).sum() / (a | b).sum() for a, b in pairs]))


def test_several_channels_segment_with_a_dice_loss():
    module = nn.Conv2d(3, 3, 1)
    rows, model = fit_masks(module, MASKS, multiclass_dice)
    assert_trained_alike(model, module, lambda: multiclass_dice(module(IMAGES), MASKS))
    np.testing.assert_array_equal(model.predict_labels(rows), module(IMAGES).argmax(1))
    assert model.evaluate(rows).keys() == {"loss", "mean_iou", "accuracy"}


def test_unlabeled_pixels_reach_a_loss_that_skips_them_and_any_other_is_refused(caplog):
    def skip(z, y):
        return 2 * F.cross_entropy(z, y, ignore_index=255)

    masks = torch.where(IMAGES[:, 0] < 0.2, 255, MASKS)
    module = nn.Conv2d(3, 3, 1)
    _, model = fit_masks(module, masks, skip, unlabelled=255)
    assert_trained_alike(model, module, lambda: skip(module(IMAGES), masks))
    assert not any("skip" in warning for warning in list_warnings(caplog))
    with pytest.raises(ConfigError, match="ignore_index=255"):
        fit_masks(module, masks, lambda z, y: F.cross_entropy(z, y), unlabelled=255)


@pytest.mark.parametrize("loss", [None, multiclass_dice])
def test_saved_segmenter_continues_on_image_files(loss, tmp_path):
    module = nn.Conv2d(3, 3, 1)
    rows, model = fit_masks(module, MASKS, loss)
    model.save(tmp_path / "model")
    continued = fit(rows, None, weights=tmp_path / "model")
    module.load_state_dict(model.to_torch().state_dict())
    assert_trained_alike(continued, module, lambda: (loss or F.cross_entropy)(module(IMAGES), MASKS))


def test_one_channel_is_not_taken_for_logits_by_a_loss_of_values():
    with pytest.raises(ConfigError, match="must take logits"):
        fit_masks(nn.Conv2d(3, 1, 1), MASKS == 0, nn.MSELoss())


def test_loss_that_needs_one_hot_masks_is_refused():
    with pytest.raises(ConfigError, match="one_hot"):
        fit_masks(nn.Conv2d(3, 3, 1), MASKS, lambda z, y: dice(z.softmax(1), y))


def test_loss_on_the_probability_of_class_1_keeps_the_classes(caplog):
    def entropy(logits, y):
        return F.binary_cross_entropy(logits.softmax(1)[:, 1], y)

    module = nn.Linear(4, 2)
    raw = fit(ROWS, module, sparkdl.DataSpec(["x"], "y"), loss=entropy)
    assert "raw outputs" in list_warnings(caplog)[0]
    model = fit(ROWS, module, sparkdl.DataSpec(["x"], "y"), loss=entropy, metrics=["accuracy"])
    assert_trained_alike(model, module, lambda: entropy(module(X), BITS[:, 0].float()))
    np.testing.assert_allclose(raw.predict(ROWS), module(X).detach(), atol=1e-5)
    np.testing.assert_allclose(model.predict(ROWS), module(X).softmax(1).detach(), atol=1e-5)
    assert model.evaluate(ROWS)["accuracy"] == pytest.approx(np.mean(model.predict_labels(ROWS) == ROWS.y))


def test_autoencoder_takes_a_loss_of_several_outputs():
    class Autoencoder(nn.Sequential):
        def forward(self, x):
            code = self[0](x)
            return self[1](code), code

    def penalized(outputs, x):
        return F.mse_loss(outputs[0], x) + outputs[1].square().mean()

    module = Autoencoder(nn.Linear(4, 2), nn.Linear(2, 4))
    with pytest.raises(ConfigError, match="unscaled"):
        fit(ROWS, module, sparkdl.DataSpec(["x"], task="autoencoder", scale=0.5), loss=penalized)
    with pytest.raises(ConfigError, match='task="autoencoder"'):
        fit(ROWS, module, sparkdl.DataSpec(["x"]), loss=penalized)
    model = fit(ROWS, module, sparkdl.DataSpec(["x"], task="autoencoder"), loss=penalized)
    assert_trained_alike(model, module, lambda: penalized(module(X), X))


@pytest.mark.parametrize("mean", [[0.4], [0.2, 0.4, 0.6]])
def test_mean_applies_to_arrays_with_the_channels_first(mean, tmp_path):
    images = IMAGES[:, : len(mean)]
    module = nn.Sequential(nn.Conv2d(len(mean), 1, (4, 5)), nn.Flatten())
    rows = pd.DataFrame({"x": images.flatten(1).tolist(), "y": np.arange(6.0)})
    spec = sparkdl.DataSpec(["x"], "y", shape=(len(mean), 4, 5), mean=mean, std=mean)
    model = fit(rows, module, spec, loss=nn.L1Loss())
    x = images / torch.tensor(mean).view(-1, 1, 1) - 1
    assert_trained_alike(model, module, lambda: F.l1_loss(module(x)[:, 0], torch.arange(6.0)))
    model.save(tmp_path / "model")
    np.testing.assert_allclose(sparkdl.load(tmp_path / "model").predict(rows), module(x).detach(), atol=1e-4)


def test_no_kernel_is_loaded_while_an_export_replaces_builtins():
    from numba.core.compiler_lock import global_compiler_lock

    class Watched(nn.Linear):
        def forward(self, x):
            if torch.compiler.is_exporting():
                print(global_compiler_lock.is_locked(), file=log)
            return super().forward(x)

    log = io.StringIO()
    fit(ROWS, Watched(4, 2), sparkdl.DataSpec(["x"], "y"))
    assert set(log.getvalue().split()) == {str(are_kernels_enabled())}


@pytest.mark.filterwarnings("ignore")
def test_torchscript_is_refused_by_name():
    scripted = torch.jit._script.script(nn.Linear(4, 2))  # PyTorch 2.16 has no public function for this
    with pytest.raises(ValueError, match="TorchScript"):
        fit(ROWS, scripted, sparkdl.DataSpec(["x"], "y"))
