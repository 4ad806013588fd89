"""Photos that stay compressed in the shards, and random resized crops of them."""

from __future__ import annotations

import io
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.columns.text.encoders import load_encoders
from sparkdl.columns.vision import payloads
from sparkdl.columns.vision.augment import sample_uniform_per_row
from sparkdl.columns.vision.augmenter import Augmenter
from sparkdl.columns.vision.views import ImageView
from sparkdl.data import Flip, RandomResizedCrop, ShardReader
from sparkdl.data.shards import pack
from sparkdl.data.shards.local import write_local_shards
from sparkdl.errors import ConfigError, DataError
from tests.contract.rotation import in_rotation
from tests.support.pictures import draw_ramps, encode, make_photos, write_photos
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

Image = pytest.importorskip("PIL.Image")
ImageOps = pytest.importorskip("PIL.ImageOps")

CROP = RandomResizedCrop()
SPEC = DataSpec("x", "y", image="encoded", shape=(72, 72, 3), resize="crop")
NET = [nn.Conv2D(4, 3, 4), nn.ReLU(), nn.GlobalAvgPool(), nn.Dense(2)]
ENCODER = {"kind": "image", "encoder": str(GOLDEN / "resnet"), "tune": "full", "size": 72}


def store(rows, spec, folder, steps=()):
    """Return the shard's size, its description, and its rows as they are scored and as they are trained on."""
    with write_local_shards(rows.to_batches(), spec.with_augmentations(steps), 1, folder) as shards:
        index = np.arange(shards.info.train_rows)
        with closing(ShardReader(shards.handles[0], shards.info)) as reader:
            augmented = reader.read_augmented_batch(index, partial(Augmenter(steps, shards.info, 0), index, 0))
            return shards.handles[0].train.bytes, shards.info, reader.read_training_batch(index)[0], augmented[0]


def fit(rows, spec=SPEC, augment=(CROP, "flip"), epochs=2, **options):
    training = {"epochs": epochs, "batch_size": 6, "augment": augment}
    options = {"workers": 1, "optimizer": "sgd", **options}
    return sparkdl.fit(rows, NET, replace(spec, scale=1 / 255), training=training, **options)


@pytest.mark.parametrize("steps", [(), (CROP,)])
def test_shards_have_the_size_of_the_files(steps, tmp_path):
    rows = make_photos()
    assert rows["x"].nbytes < store(rows, SPEC, tmp_path, steps)[0] < 1.1 * rows["x"].nbytes


def test_compression_changes_neither_pixels_nor_splits_nor_statistics(tmp_path, monkeypatch):
    rows = pa.concat_tables([make_photos(6, 36, 40)] * 4)  # copies change sides after they were stored
    spec = replace(SPEC, shape=(32, 32, 3), standardize=True, valid_fraction=0.4)
    for module in (pack, payloads):
        monkeypatch.setattr(module, "SMALL_VALUES", 0)
    size, info, x, _ = store(rows, spec, tmp_path)
    monkeypatch.setattr(pack, "SMALL_VALUES", 1 << 30)
    decoded_size, decoded_info, decoded, _ = store(rows, spec, tmp_path)
    assert 2 * size < decoded_size
    assert info.checksum == decoded_info.checksum
    np.testing.assert_array_equal(x, decoded)


@pytest.mark.parametrize(("steps", "side"), [((), 16), ((CROP,), 64)])
def test_a_far_larger_photo_is_reduced_once(steps, side, tmp_path):
    size, *_ = store(make_photos(4, 600, 600), replace(SPEC, shape=(16, 16, 3)), tmp_path, steps)
    assert 0 < size - 4 * 3 * side**2 < 3000


@pytest.mark.parametrize("seed", range(8))
def test_the_center_crop_of_earlier_models_is_that_of_pillow(seed):
    rng = np.random.default_rng(seed)
    file = encode(rng.integers(0, 256, (*rng.integers(20, 200, 2), 3), np.uint8), "JPEG")
    expected = ImageOps.fit(Image.open(io.BytesIO(file)), (17, 23), Image.Resampling.BILINEAR)
    np.testing.assert_array_equal(ImageView((23, 17), 3, "crop").render(file)[0], expected)


@pytest.mark.parametrize("orientation", [1, 3, 6])
def test_decoding_at_a_reduced_size_shows_the_same_region(orientation):
    exif = Image.Exif()
    exif[274] = orientation
    file = encode(draw_ramps(301, 502), "JPEG", exif=exif)
    (full, size), (reduced, same) = (ImageView((30, 60), 3, "crop", reduces=r).render(file) for r in (False, True))
    assert size == same == ((502, 301) if orientation == 6 else (301, 502))
    assert 0 < np.abs(full - reduced.astype(int)).mean() < 1.5


@pytest.mark.parametrize("is_tuned", [False, True])
@pytest.mark.quick_sample
def test_crops_come_from_the_whole_photo(is_tuned, tmp_path):
    spec = load_encoders(DataSpec("x", "y", columns={"x": ENCODER})) if is_tuned else SPEC
    _, _, *batches = store(make_photos(40, 80, 240), spec, tmp_path, (Flip(), CROP))
    center, crops = (x.reshape(-1, 72, 72, 3)[..., 1] for x in batches)
    assert crops.min() < 30 < 80 < center.min()
    assert center.max() < 175 < 225 < crops.max()


def test_a_fine_tuned_encoder_reads_the_same_pixels_from_files(tmp_path, monkeypatch):
    photos = make_photos()["x"].to_pylist()
    rows = pa.table({"x": [None, *photos[1:]], "note": ["a b", "c"] * 6, "y": [0, 1] * 6})
    spec = load_encoders(DataSpec(["x", "note"], "y", columns={"x": ENCODER, "note": "text"}))
    size, info, x, flipped = store(rows, spec, tmp_path, (Flip(1.0),))
    monkeypatch.setattr(pack, "_choose_payloads", lambda packing: packing)
    decoded_size, decoded_info, decoded, _ = store(rows, spec, tmp_path)
    assert 2 * size < decoded_size
    assert info.checksum == decoded_info.checksum
    np.testing.assert_array_equal(x, decoded)
    np.testing.assert_array_equal(flipped[:, -1], x[:, -1])
    np.testing.assert_array_equal(flipped[:, :-1].reshape(-1, 72, 3), x[:, :-1].reshape(-1, 72, 3)[:, ::-1])


def test_a_fine_tuned_encoder_trains_on_augmented_photos():
    spec = DataSpec("x", "y", columns={"x": ENCODER})
    plain, augmented = (
        sparkdl.fit(make_photos(4), "tabular", spec, training={"epochs": 1, "augment": steps}, workers=1)
        for steps in ([], [CROP, "color_jitter"])
    )
    assert plain.history[0]["loss"] != augmented.history[0]["loss"] < np.inf


def test_regions_have_the_requested_areas_and_proportions():
    draws = sample_uniform_per_row(0, 0, np.arange(3000), CROP.draws).tolist()
    left, top, width, height = np.array([CROP.choose_box(u, (8, 8), (375, 500)) for u in draws]).T
    assert min(left.min(), top.min()) >= 0
    assert max((left + width).max(), (top + height).max()) <= 1
    ratio = width * 500 / (height * 375)
    assert (ratio.min(), ratio.max(), (width * height).min()) == pytest.approx((3 / 4, 4 / 3, 0.08), abs=0.01)
    assert (width * height).mean() == pytest.approx(0.433, abs=0.015)  # as torchvision draws them
    assert CROP.choose_box(draws[0], (8, 8), (3, 400)) == pytest.approx((0.495, 0, 0.01, 1))


def test_arrays_are_cropped_like_files():
    pixels = np.random.default_rng(0).integers(0, 256, (20, 30, 3), np.uint8)
    u = sample_uniform_per_row(0, 0, np.arange(1), CROP.draws)
    expected, _ = ImageView((20, 30), 3).render(encode(pixels), partial(CROP.choose_box, u[0], (20, 30)))
    np.testing.assert_allclose(CROP(pixels[None] * 1.0, u)[0], expected, atol=1.01)


def test_a_classifier_is_scored_on_the_usual_center_crop(tmp_path):
    rows = make_photos()
    fit(rows, replace(SPEC, resize="none")).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    pixels = draw_ramps(160, 160)
    center = np.asarray(Image.fromarray(pixels).resize((72, 72), Image.Resampling.BILINEAR, (10, 10, 150, 150)))
    np.testing.assert_allclose(model.predict([encode(pixels)]), model.scorer.predict(center[None]), rtol=1e-6)
    loss = -np.log(model.predict(rows)[np.arange(12), rows["y"].to_numpy()]).mean()
    assert model.evaluate(rows)["loss"] == pytest.approx(loss, rel=1e-5)
    rows = rows[:2]
    assert fit(rows, augment=(), weights=tmp_path / "model").data.spec.crop_fraction == 0.875
    assert fit(rows, replace(SPEC, crop_fraction=1.0)).data.spec.crop_fraction == 1
    assert fit(rows, augment=()).data.spec.crop_fraction is None


def test_draws_depend_neither_on_resuming_nor_on_the_workers(tmp_path):
    rows = make_photos(12, 80, 100)
    whole = fit(rows)
    fit(rows, epochs=1, checkpoints=tmp_path)
    np.testing.assert_array_equal(fit(rows, checkpoints=tmp_path).params, whole.params)
    np.testing.assert_allclose(fit(rows, workers=3).params, whole.params, atol=1e-6)


@pytest.mark.parametrize(("is_cut", "message"), [(True, "truncated"), (False, "exceeds limit")])
@pytest.mark.quick_sample
def test_damaged_and_oversized_photos_are_found_while_reading(is_cut, message, tmp_path, monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100_000)
    files = make_photos()["x"].to_pylist()
    files[7] = files[7][:-500] if is_cut else encode(draw_ramps(500, 500), "JPEG")
    rows = pa.table({"x": files, "y": [0, 1] * 6})
    with pytest.raises(DataError, match=f"row 7.*{message}"):
        store(rows, SPEC, tmp_path, (CROP,))
    assert fit(rows, replace(SPEC, handle_invalid="skip"), epochs=1).data.train_rows == 11


@pytest.mark.parametrize("options", [{"scale": (0.5, 2)}, {"scale": 0.5}, {"ratio": (2, 1)}, {"ratio": (0, 1)}])
def test_invalid_ranges_are_refused(options):
    with pytest.raises(ValueError, match="two ascending numbers"):
        RandomResizedCrop(**options)


def test_crop_fraction_needs_image_files():
    with pytest.raises(ConfigError, match="applies to image files"):
        sparkdl.fit(pa.table({"x": [1.0, 2.0], "y": [0, 1]}), "mlp", DataSpec("x", "y", crop_fraction=0.5))


@pytest.mark.parametrize("size", [(72, 72), (150, 200)])
def test_the_validation_rows_do_not_depend_on_the_cropping(size, tmp_path):
    rows = make_photos(12, *size).set_column(1, "y", pa.array(2.0 ** np.arange(12)))  # a mean identifies its rows
    spec = replace(SPEC, task="regression", valid_fraction=0.4)
    plain = store(rows, spec, tmp_path)[1]
    cropped = store(rows, replace(spec, crop_fraction=0.8), tmp_path, (CROP,))[1]
    assert plain.valid_rows > 0
    np.testing.assert_array_equal(plain.target_scale, cropped.target_scale)


@in_rotation(form=["paths", "table", "folder"], network=["named", "layers"])
@pytest.mark.quick_sample
def test_a_network_for_images_finds_the_files_of_every_source(form, network, tmp_path):
    net, shape = ({"name": "cnn", "filters": [2, 2], "hidden": 4}, None) if network == "named" else (NET, (16, 16, 3))
    sources = write_photos(tmp_path)
    spec = DataSpec("image", "label", shape=shape)
    found, expected = (
        sparkdl.fit(sources[name], net, spec, valid=sources[name], training={"epochs": 1}, workers=1)
        for name in (form, "files")
    )
    np.testing.assert_array_equal(found.params, expected.params)


def test_a_list_holds_paths_only_if_the_training_rows_did(tmp_path):
    sources = write_photos(tmp_path)
    spec = replace(SPEC, features=("image",), label="label")
    paths = sources["paths"]["image"].to_pylist()
    model = fit(sources["paths"], spec, epochs=1)
    np.testing.assert_array_equal(model.predict(paths), model.predict(sources["files"]))
    with pytest.raises(DataError, match="SPARKDL_IMAGE_PATHS"):
        fit(sources["files"], spec, epochs=1).predict(paths)
