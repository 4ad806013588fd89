"""A minibatch that the feed assembles on a device equals the one that a worker loads on the host."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

torch = pytest.importorskip("torch")

from sparkdl import DataSpec, Training, data, nn, optim  # noqa: E402
from sparkdl.columns.vision.augment import Augmentation  # noqa: E402
from sparkdl.data.info import get_statistics  # noqa: E402
from sparkdl.data.shards.local import write_local_shards  # noqa: E402
from sparkdl.device.feed import Feed  # noqa: E402
from sparkdl.device.passes import Pass, to_numpy, upload, upload_arrays  # noqa: E402
from sparkdl.fitting.arguments.request import resolve_arguments  # noqa: E402
from sparkdl.fitting.arguments.settings import FitSettings  # noqa: E402
from sparkdl.fitting.shards.dataset import read_data  # noqa: E402
from sparkdl.train import FitSpec  # noqa: E402
from sparkdl.train.step.distillation import Teacher  # noqa: E402
from sparkdl.train.step.gradient import RowAssignment, ShardWorker  # noqa: E402
from tests.support.devices import DEVICE, create_context  # noqa: E402
from tests.support.pictures import draw_squares, encode, make_photos, to_files  # noqa: E402

pytestmark = pytest.mark.long

RNG = np.random.default_rng(0)
ENOUGH = 1 << 30
MOVES = [data.Flip(), data.RandomCrop(3), data.RandomCrop(2, "reflect"), data.RandomResizedCrop()]
STEPS = [
    *MOVES,
    data.RandomCrop(40),
    data.RandomResizedCrop((0.9, 1.0), (1.3, 3.0)),
    data.Cutout(5),
    data.ColorJitter(0.5, 0.4, 0.3),
]
RECIPE = (data.RandomCrop(2), data.Flip(), data.Cutout(3))


class Darken(Augmentation):
    draws = 1

    def __call__(self, x, u):
        return (x * u[:, :, None, None]).astype(x.dtype)


def to_column(array):
    column = pa.array(array.ravel())
    for size in array.shape[:0:-1]:
        column = pa.FixedSizeListArray.from_arrays(column, size)
    return column


def draw_images(shape=(10, 12, 3), dtype=np.int16, y=None):
    """Only image files are stored as uint8."""
    x = np.random.default_rng(1).uniform(0, 256, (60, *shape)).astype(dtype)
    x[::7] = 255  # whose mean must not round down
    images = list(map(encode, x)) if dtype == np.uint8 else to_column(x)
    return pa.table({"x": images, "y": to_column(np.arange(60) % 3 if y is None else y), "w": RNG.random(60)})


def create_worker(info, reader, *, net=None, loss=None, teacher=None, share=None, **training):
    loss = loss or (nn.SoftmaxCrossEntropy() if info.classes else nn.MSE())
    model = nn.Model(net or nn.Flatten(), loss, info.shape)
    training = Training(seed=7, **training)
    task = FitSpec("feed", model, optim.SGD(0.1), training, info, None, teacher=teacher, shared_rows=False)
    return ShardWorker(task, reader, share)


@contextmanager
def open_worker(rows, spec, folder, **options):
    """Yield a worker of the second of two shards, whose rows thus differ from the dataset's."""
    with (
        write_local_shards(rows.to_batches(16), spec, 2, folder) as shards,
        closing(create_worker(shards.info, data.ShardReader(shards.handles[1], shards.info), **options)) as worker,
    ):
        yield worker


def assemble(feed, tensors, z):
    c = Pass(DEVICE, torch.float64, create_context())
    x, y, w, objective = feed.assemble(tensors, c)
    if objective is None:
        return x, y, w
    z = z.detach().requires_grad_()
    loss, weight = objective(z, y, w, c)
    assert not c.on_host
    return x, y, w, loss.detach(), weight, *torch.autograd.grad(loss, z)


def replay(function, traced, later):
    """Freeze a function as a CUDA graph does, and run it on other tensors."""
    from torch.fx.experimental.proxy_tensor import make_fx

    if DEVICE.type == "cpu":
        return make_fx(lambda tensors: function(tensors))(traced)(later)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        results = function(traced)
    for value, new in zip(traced, later, strict=True):
        if value is not None:
            value.copy_(new)
    graph.replay()
    return results


def assert_equal(actual, expected, z, level):
    """`level` is one step of an integer image, by which a few pixels may round differently."""
    x, y, w, *sums = (part if part is None or isinstance(part, np.ndarray) else to_numpy(part) for part in actual)
    assert (x.shape, x.dtype, y.dtype) == (expected.x.shape, expected.x.dtype, expected.y.dtype)
    if x.dtype.hasobject:
        assert x.tolist() == expected.x.tolist()
    else:
        tolerance = (1e-5 if x.dtype == np.float32 else 1e-9) * np.abs(expected.x).max()
        np.testing.assert_allclose(x, expected.x, rtol=0, atol=level + tolerance)
        assert np.mean(np.abs(x - expected.x) > tolerance) < 0.01
    np.testing.assert_array_equal(y, expected.y)
    np.testing.assert_array_equal(w, expected.w)
    for own, other in zip(sums, expected.objective(z, y, w) if expected.objective else (), strict=True):
        np.testing.assert_allclose(own, other, rtol=1e-5, atol=1e-7)


def check(worker, *, is_resident=True, reads_rows=False, level=0.0, outputs=(3,), is_traced=True):
    """Compare a feed with enough memory and one without any with the worker, eagerly and in a graph."""
    own = np.arange(worker.rows.start, worker.rows.stop)
    batches = [(np.random.default_rng(epoch).permutation(own)[: len(own) * 3 // 4], epoch) for epoch in range(3)]
    z = np.random.default_rng(2).normal(size=(len(batches[0][0]), *outputs))
    on_device = upload(z, DEVICE)
    for max_bytes in (ENOUGH, 0):
        feed = Feed(worker, DEVICE, reads_rows=reads_rows, max_bytes=max_bytes)
        assert bool(feed.resident_bytes) == bool(is_resident and max_bytes)
        assert feed.is_resident == bool(feed.resident_bytes and not worker.task.training.mixup)
        with ThreadPoolExecutor(3) as pool:
            loaded = list(pool.map(feed.load, *zip(*batches, strict=True)))
        tensors = [tuple(upload_arrays(batch.arrays, DEVICE)) for batch in loaded]
        results = [assemble(feed, each, on_device) for each in tensors[:2]]
        if max_bytes and is_traced:
            results.append(replay(partial(assemble, feed, z=on_device), tensors[0], tensors[2]))
        for batch, host, (x, *others) in zip(batches, loaded, results, strict=False):
            assert (host.rows, host.x is not None, x is None) == (len(z), reads_rows, reads_rows)
            assert_equal((host.x if reads_rows else x, *others), worker.load_training_batch(*batch), z, level)
    return feed


@pytest.mark.parametrize("step", STEPS, ids=repr)
@pytest.mark.parametrize(("dtype", "channels"), [(np.uint8, 3), (np.float32, 4), (np.int32, 1)])
def test_each_augmentation(step, dtype, channels, tmp_path):
    rounds = dtype != np.float32 and isinstance(step, data.ColorJitter | data.RandomResizedCrop)
    spec = DataSpec("x", "y", image="encoded", scale=1.0) if dtype == np.uint8 else DataSpec("x", "y")
    with open_worker(draw_images((10, 12, channels), dtype), spec, tmp_path, augment=(step,)) as worker:
        feed = check(worker, level=float(rounds), is_traced=dtype == np.uint8)
        assert feed.load(np.arange(2), 0).arrays[0].dtype == dtype


@pytest.mark.parametrize(
    "options",
    [{"scale": 1 / 255}, {"standardize": True}, {"mean": (90, 100, 110), "std": (50, 2, 70)}, {"dtype": "float64"}],
    ids=str,
)
@pytest.mark.parametrize("steps", [(), RECIPE], ids=["plain", "augmented"])
def test_images_stay_as_stored_and_are_scaled_on_the_device(options, steps, tmp_path):
    spec = DataSpec("x", "y", weight="w", image="encoded", **options)
    with open_worker(draw_images(dtype=np.uint8), spec, tmp_path, augment=steps) as worker:
        assert check(worker, is_traced=not steps).load(np.arange(2), 0).arrays[0].dtype == np.uint8
        size = worker.reader.train_rows * (10 * 12 * 3 + 8 + 8)
        assert Feed(worker, DEVICE, reads_rows=False, max_bytes=size).resident_bytes == size
        assert not Feed(worker, DEVICE, reads_rows=False, max_bytes=size - 1).is_resident


def test_chunks_of_a_share_of_the_shard(tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.device.feed.CHUNK_BYTES", 1000)
    share = RowAssignment(1, slice(5, 21))
    with open_worker(draw_images(), DataSpec("x", "y"), tmp_path, augment=RECIPE, share=share) as worker:
        check(worker)
    with open_worker(draw_images(), DataSpec("x", "y"), tmp_path, share=RowAssignment(1, slice(0, 0))) as worker:
        assert not Feed(worker, DEVICE, reads_rows=False, max_bytes=ENOUGH).is_resident


@pytest.mark.parametrize("label", [(10, 12), (20, 24), (5, 6), (2, 10, 12)], ids=str)
def test_channels_first_with_a_label_per_pixel(label, tmp_path):
    rows = draw_images((3, 10, 12), y=RNG.random((60, *label)))
    with open_worker(rows, DataSpec("x", "y", task="regression"), tmp_path, augment=tuple(MOVES)) as worker:
        assert worker.task.augmenter.channels_first
        assert worker.task.augmenter.label_axis == len(label) - 2
        check(worker, level=1.0, is_traced=len(label) == 3)


def test_masks_move_with_their_images(tmp_path):
    spec = DataSpec("x", "y", image="encoded", task="segmentation")
    with open_worker(to_files(*draw_squares(24)), spec, tmp_path, augment=(*MOVES, data.Cutout(2))) as worker:
        assert (worker.load_training_batch(np.arange(8), 0).y == -1).any()
        check(worker, level=1.0)


def test_crops_of_originals_are_decoded_on_the_host(tmp_path):
    steps = (data.Flip(), data.RandomResizedCrop(), data.Cutout(4))
    spec = DataSpec("x", "y", image="encoded", shape=(16, 20, 3), resize="crop").with_augmentations(steps)
    with open_worker(make_photos(16, 40, 50), spec, tmp_path, augment=steps) as worker:
        assert worker.reader.decoder.has_originals
        check(worker, is_resident=False)


@pytest.mark.parametrize("steps", [(RECIPE[0], Darken(), data.Flip()), (data.Flip(), Darken()), RECIPE[:1]], ids=len)
def test_steps_and_types_without_a_device_version_run_on_the_host(steps, tmp_path, monkeypatch):
    if len(steps) == 1:
        monkeypatch.setattr("sparkdl.device.feed.STORED_DTYPES", ())
    with open_worker(draw_images(), DataSpec("x", "y", scale=0.1), tmp_path, augment=steps) as worker:
        check(worker, is_resident=False)


def test_an_unsuitable_augmentation_is_refused(tmp_path):
    with (
        open_worker(draw_images(), DataSpec("x", "y"), tmp_path, augment=(data.RandomCrop(10, "reflect"),)) as worker,
        pytest.raises(ValueError, match="padding=10"),
    ):
        Feed(worker, DEVICE, reads_rows=False, max_bytes=ENOUGH)


@pytest.mark.parametrize("steps", [(), RECIPE, (Darken(), *RECIPE)], ids=len)
def test_rows_in_memory(steps, tmp_path):
    with open_worker(draw_images(), DataSpec("x", "y", weight="w", standardize=True), tmp_path) as source:
        rows = source.reader.read_training_batch(np.arange(20))
    info = replace(source.task.info, train_counts=(20,), valid_counts=(20,))
    worker = create_worker(info, data.ShardReader.from_batches(info, rows, rows), augment=steps)
    check(worker, is_resident=len(steps) <= len(RECIPE))


@pytest.mark.parametrize(("reads_rows", "weight"), [(False, None), (False, "w"), (True, "w")])
def test_mixup(reads_rows, weight, tmp_path):
    with open_worker(draw_images(), DataSpec("x", "y", weight=weight), tmp_path, augment=RECIPE, mixup=0.4) as worker:
        check(worker, is_resident=not reads_rows, reads_rows=reads_rows)


def create_teacher(layers, loss, shape):
    model = nn.Model(nn.Sequential(layers), loss, shape)
    return Teacher(model, model.init(np.random.default_rng(0)), 3.0, 0.7)


@pytest.mark.parametrize("case", ["classes", "augmented", "members", "values", "pixels"])
def test_distillation(case, tmp_path):
    rows = draw_images()
    spec = DataSpec("x", "y", weight="w", scale=1 / 255)
    layers = (nn.Flatten(), nn.Dense(3))
    loss = nn.SoftmaxCrossEntropy()
    outputs = (2, 3) if case == "members" else (3,)
    if case == "values":
        rows = draw_images(y=RNG.random((60, 3)))
        spec = DataSpec("x", "y", scale=1 / 255, task="regression")
        loss = nn.MSE()
    if case == "pixels":
        rows = to_files(*draw_squares(24, size=(10, 12)))
        spec = DataSpec("x", "y", image="encoded", task="segmentation", scale=1 / 255)
        layers = (nn.Conv2D(3, 1),)
        loss = nn.PerPixel(loss)
        outputs = (10, 12, 3)
    steps = RECIPE if case in ("augmented", "pixels") else ()
    options = {"teacher": create_teacher(layers, loss, (10, 12, 3)), "augment": steps, "net": nn.Sequential(layers)}
    if case == "members":
        options["net"] = nn.Sequential((nn.Flatten(), nn.Dense(6), nn.Reshape(outputs)))
        loss = nn.MemberMean(loss)
    with open_worker(rows, spec, tmp_path, loss=loss, **options) as worker:
        check(worker, is_resident=not steps, outputs=outputs)


def draw_table(days, count=1500):
    rng = np.random.default_rng(3)
    day = rng.integers(days, size=count)
    site = rng.integers(12, size=count)
    user = rng.integers(300, size=count)
    columns = {
        "when": pa.array(np.datetime64("2020-03-01", "s") + 86400 * day + 3600 * site, mask=rng.random(count) < 0.05),
        "site": site.astype(str),
        "user": pa.array([f"u{i}" for i in user], mask=rng.random(count) < 0.05),
        "x": rng.normal(size=count),
        "note": [f"some {i % 5} words {i % 11}" for i in user],
    }
    return pa.table(columns | {"y": rng.normal(size=(days, 12))[day, site] + 0.5 * rng.normal(size=300)[user]})


@contextmanager
def open_table_worker(rows, features=("when", "site", "user", "x"), **options):
    spec = DataSpec(list(features), "y", task="regression", **options)
    with read_data(resolve_arguments(rows, spec, FitSettings("tabular"), workers=2)) as dataset:
        shards = dataset.shards
        with closing(create_worker(shards.info, data.ShardReader(shards.handles[1], shards.info))) as worker:
            yield worker


@pytest.mark.parametrize("days", [30, 400, 1500])
def test_tables_hide_categories_and_statistics_and_blur_marked_dates(days):
    with open_table_worker(draw_table(days)) as worker:
        assert get_statistics(worker.task.info) is not None
        assert data.info.find_ordering_time(worker.task.info) is not None
        check(worker)


def test_tables_hide_periods_without_a_mark(monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.shards.later_rows.MIN_ROWS", np.inf)
    monkeypatch.setattr("sparkdl.fitting.defaults.columns.LARGE_TABLE_ROWS", 2000)
    monkeypatch.setattr("sparkdl.apps.tabular._statistic_groups.MIN_PROBES", 500)
    with open_table_worker(draw_table(20, 6000), ("when", "site", "x")) as worker:
        assert get_statistics(worker.task.info).columns_with_periods
        check(worker)


@pytest.mark.parametrize("strength", [0.0, 20.0])
def test_tables_without_times(strength):
    with open_table_worker(draw_table(30), ("site", "user", "x"), category_dropout=strength) as worker:
        check(worker)


def test_rows_that_the_network_reads_are_encoded_once_on_the_host(monkeypatch):
    monkeypatch.setattr("sparkdl.data.shards.reader.KEPT_BYTES", 0)
    monkeypatch.setattr("sparkdl.data.shards.reader.CHUNK_ROWS", 100)
    with open_table_worker(draw_table(30), ("user", "note"), columns={"note": "text"}) as worker:
        index = np.arange(worker.reader.train_rows)[::-3]
        expected = worker.load_training_batch(index, 1).x
        feed = check(worker, is_resident=False, reads_rows=True)
        monkeypatch.setattr(worker.reader, "_preprocess", None)
        assert feed.load(index, 1).x.tolist() == expected.tolist()
