"""Augmentation follows the layout of the images, moves per-pixel labels, and objects to labels that it may spoil."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import sparkdl
from sparkdl import DataSpec, data, nn
from sparkdl.columns.vision.augment import Augmentation, sample_uniform_per_row
from sparkdl.columns.vision.augment import augment as augment_images
from sparkdl.columns.vision.augmenter import Augmenter
from sparkdl.columns.vision.payloads import PayloadDecoder
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.shards.local import write_local_shards
from sparkdl.nn.transforms.channel_order import takes_channels_first
from tests.support.pictures import draw_squares, to_files

pytestmark = pytest.mark.usefixtures("one_core")

STEPS = [data.Flip(), data.RandomCrop(4), data.RandomCrop(4, "reflect"), data.RandomResizedCrop()]
CHAIN = [data.RandomCrop(2), data.Flip(), data.ColorJitter(), data.Cutout(2)]
LABELS = {
    "(H, W)": lambda x: x[..., 0],
    "(H, W, K)": lambda x: x,
    "(K, H, W)": lambda x: np.moveaxis(x, 3, 1),
    "enlarged": lambda x: x.repeat(2, 1).repeat(2, 2),
    "reduced": lambda x: x[:, ::2, ::2],
}


class Transpose(Augmentation):
    draws = 0

    def __call__(self, x, u):
        return x.swapaxes(1, 2)


@dataclass(frozen=True)
class Watch(nn.Layer):
    """Notes the training inputs of each epoch."""

    seen: dict = field(compare=False)

    def forward(self, p, x, ctx):
        if ctx.train:
            self.seen.setdefault(ctx.step_key[2], []).extend(np.array(x))
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


def build_augmenter(steps, x, y, seed=0, channels_first=False):
    info = data.DataInfo(DataSpec("x", "y"), x.shape[1:], y.shape[1:], (len(x),), (0,), Preprocess("float32"))
    return Augmenter(steps, info, seed, channels_first)


def augment(step, x, y, channels_first=False):
    augmenter = build_augmenter([step], x, y, channels_first=channels_first)
    return augmenter(np.arange(len(x)), 0, PayloadDecoder(), x.copy(), y.copy())


def augment_rows(x, rows, seed, epoch):
    y = np.zeros(len(x))
    return build_augmenter(CHAIN, x, y, seed)(rows, epoch, PayloadDecoder(), x.copy(), y)[0]


@settings(max_examples=30)
@given(st.permutations(range(8)), st.integers(0, 7), st.integers(0), st.integers(0, 3))
def test_augmentation_is_independent_of_batch_position(order, cut, seed, epoch):
    x = np.random.default_rng(1).integers(0, 256, (8, 6, 7, 3), np.uint8)
    rows = np.arange(100, 108)
    whole = augment_rows(x, rows, seed, epoch)
    assert np.array_equal(augment_images(CHAIN, x.copy(), rows, seed, epoch), whole)
    for part in (order[:cut], order[cut:]):
        assert np.array_equal(augment_rows(x[part], rows[part], seed, epoch), whole[part])


def test_augmentation_varies_with_epoch_seed_and_row():
    x = np.random.default_rng(1).integers(0, 256, (1, 6, 7, 3), np.uint8).repeat(3, axis=0)
    rows = np.array([4, 5, 6])
    first = augment_rows(x, rows, 0, 0)
    assert not np.array_equal(first[0], first[1])
    for seed, epoch in ((0, 1), (1, 0)):
        assert not np.array_equal(augment_rows(x, rows, seed, epoch), first)


@pytest.mark.parametrize("workers", [1, 3])
def test_a_fit_flips_each_row_by_the_draw_of_its_seed_epoch_and_position(workers, tmp_path):
    """Image i holds the pixels (i, 0), so the network's input tells both the row and its flip."""
    count = 41
    rows = pa.table({"x": [[[[i], [0.0]]] for i in range(1, count + 1)], "y": np.arange(count) % 2})
    spec = DataSpec("x", "y")
    with (
        write_local_shards(rows.to_batches(), spec, 1, tmp_path) as shards,
        closing(data.ShardReader(shards.handles[0], shards.info)) as reader,
    ):
        by_position = reader.read_training_batch(np.arange(count))[0][:, 0, 0, 0]
    seen = {}
    training = {"epochs": 3, "batch_size": 16, "seed": 5, "augment": ["flip"]}
    sparkdl.fit(rows, [Watch(seen), nn.Flatten(), nn.Dense(2)], spec, training=training, workers=workers)
    for epoch in range(3):
        pixels = np.reshape(seen[epoch], (count, 2))
        is_flipped = sample_uniform_per_row(5, epoch, np.arange(count), 1)[:, 0] < 0.5
        assert set(pixels[:, 1]) - {0} == set(by_position[is_flipped])
        assert set(pixels[:, 0]) - {0} == set(by_position[~is_flipped])


def measure_overlap(a, b):
    return (a & b).sum() / (a | b).sum()


@pytest.mark.parametrize("step", STEPS, ids=repr)
@pytest.mark.parametrize("form", LABELS)
def test_a_per_pixel_label_moves_with_its_image(step, form):
    images = (draw_squares(20, size=(48, 60))[0] > 115) * 1.0
    x, y = augment(step, images, LABELS[form](images))
    expected = LABELS[form](x) > 0.5
    assert measure_overlap(y > 0.5, expected) > (0.85 if form == "reduced" else 0.95)
    assert measure_overlap(LABELS[form](images) > 0.5, expected) < 0.7


@pytest.mark.parametrize("step", [*STEPS, data.ColorJitter(), data.Cutout(4)], ids=repr)
def test_channels_first_gives_the_same_images(step):
    images, masks = draw_squares(8)
    x, y = augment(step, images, masks)
    first, same = augment(step, np.moveaxis(images, 3, 1), masks, channels_first=True)
    np.testing.assert_allclose(np.moveaxis(first, 1, 3), x.astype(int), atol=1)
    np.testing.assert_array_equal(same, y)


@pytest.mark.parametrize(
    ("layer", "shape", "expected"),
    [(nn.Conv2D(2, 1), (3, 9, 8), False), (nn.Flatten(), (3, 9, 8), True), (nn.Flatten(), (4, 4, 8), False)],
)
def test_a_convolution_decides_the_layout_before_the_sizes_do(layer, shape, expected):
    assert takes_channels_first(nn.Sequential([layer]), shape) == expected


@pytest.mark.parametrize("resize", ["crop", "stretch"])
@pytest.mark.parametrize("step", STEPS, ids=repr)
def test_masks_follow_their_files_at_another_resolution(step, resize, tmp_path):
    pytest.importorskip("PIL")
    images, masks = draw_squares(12, size=(24, 36))
    rows = to_files(images.repeat(3, 1).repeat(3, 2) + 10, masks)
    spec = DataSpec("x", "y", task="segmentation", image="encoded", shape=(48, 48, 3), resize=resize)
    index = np.arange(12)
    with (
        write_local_shards(rows.to_batches(), spec.with_augmentations([step]), 1, tmp_path) as shards,
        closing(data.ShardReader(shards.handles[0], shards.info)) as reader,
    ):
        augmented = reader.read_augmented_batch(index, partial(Augmenter([step], shards.info, 0), index, 0))
        for x, y, _ in (augmented, reader.read_training_batch(index)):
            assert measure_overlap(x[..., 0] > 125, y == 1) > 0.93
            np.testing.assert_array_equal(y == -1, x[..., 2] == 0)  # padding has no class


@pytest.mark.parametrize(
    ("shape", "loss", "step", "warning"),
    [
        ((4,), "mse", "flip", "coordinates"),
        ((), "mse", "random_resized_crop", "coordinates"),
        ((2, 2), "mse", "random_crop", "coordinates"),
        ((64,), "binary_cross_entropy", "flip", "per-pixel"),
        ((8, 8, 2), "mse", "flip", "angles"),
        ((8, 8, 1), "mse", Transpose(), "transform_labels"),
        ((8, 8, 1), "mse", "flip", ""),
        ((4,), "mse", "color_jitter", ""),
        ((4,), "binary_cross_entropy", "flip", ""),
    ],
)
def test_the_fit_objects_to_a_label_that_may_become_wrong(shape, loss, step, warning, caplog):
    rng = np.random.default_rng(0)
    rows = pa.table({"x": rng.random((8, 8, 8, 1)).tolist(), "y": rng.random((8, *shape)).tolist()})
    net = [nn.Flatten(), nn.Dense(int(np.prod(shape))), nn.Reshape(shape or (1,))]
    sparkdl.fit(rows, net, DataSpec("x", "y"), loss=loss, training={"epochs": 1, "augment": [step]}, workers=1)
    assert [warning in text for text in caplog.messages if "training.augment" in text] == [True] * bool(warning)
