"""The networks of tables, n-grams, events, recommenders, forecasters and anomalies on a device, against NumPy."""

import functools
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402

from sparkdl import nn  # noqa: E402
from sparkdl._base.inputs import Input, Inputs, SparseVectorBatch, split_histories  # noqa: E402
from sparkdl.apps.anomalies.network import MAX_STATES, Denoiser  # noqa: E402
from sparkdl.device.layers import recommend  # noqa: E402
from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import to_numpy, upload  # noqa: E402
from sparkdl.nn import zoo  # noqa: E402
from tests.support.device_losses import FORECAST_LOSS, draw_forecasts  # noqa: E402
from tests.support.devices import (  # noqa: E402
    DEVICE,
    assert_matches_numpy,
    create_context,
    relative_error,
    run_on_device,
)

pytestmark = pytest.mark.long

ROWS = 10
COLUMNS = Inputs(
    [
        Input("age", (2,), bins=4),
        Input("job", (1,), size=5),
        Input("hour", (2,)),
        Input("town", (1,), size=3, dim=2),
        Input("gain", (2,), bins=3),
        Input("a/basket", (3,), size=6),
        Input("plan", (1,), size=4),
    ]
)


def _draw_rows(columns, rows=ROWS):
    rng = np.random.default_rng(0)
    parts = []
    for column in columns.parts:
        part = rng.integers(column.size, size=(rows, column.width)) if column.size else rng.normal(size=(rows, 2))
        if column.bins:
            part[:, 0] = [-1, 0, column.bins, *rng.uniform(0, column.bins, rows - 3)]
        parts.append(part)
    return np.hstack(parts, dtype=float)


def _draw_params(model):
    rng = np.random.default_rng(0)
    return model.init(rng, float) + 0.1 * rng.standard_normal(model.layout.size)


def _build_table_model(columns=COLUMNS, **options):
    net = zoo.tabular(columns, 2, members=2, hidden=8, dim=3, dropout=0.0, **options)
    return nn.Model(net, nn.MemberMean(nn.SoftmaxCrossEntropy()), columns)


def _assert_matches_once(model, x, y, create_ctx=create_context, tolerance=1e-9):
    """Compare one pass in float64, which is much faster than the whole contract."""
    params = _draw_params(model)
    expected = np.zeros(model.layout.size)
    _, z = model.accumulate_gradients(params, expected, x, y, None, create_ctx(), first=True)
    grad, _, actual, _ = run_on_device(model, params, x, y, None, create_ctx())
    assert relative_error(to_numpy(actual), z) < tolerance
    assert relative_error(to_numpy(grad), expected) < tolerance


def _run_resident(model, x, y, ctx=None):
    """Run a pass on rows that are already on the device, and return the `Pass`."""
    network = DeviceNetwork(model, DEVICE, torch.float32)
    c = network.start_pass(ctx or create_context())
    network.compute_gradient(*(upload(a, DEVICE) for a in (_draw_params(model).astype(np.float32), x, y)), None, c)
    assert c.is_capturable
    assert not c.reads_rows
    return c


def test_the_default_table_model_matches_numpy():
    model = _build_table_model(frequency_scale=0.3)
    x, y = _draw_rows(COLUMNS), np.arange(ROWS) % 2
    assert_matches_numpy(model, _draw_params(model), x, y, np.linspace(0, 2, ROWS))
    _run_resident(model, x, y)


def test_bagged_networks_match_numpy():
    model = _build_table_model(bags=2)
    x, y = _draw_rows(COLUMNS), np.arange(ROWS) % 2
    _assert_matches_once(model, x, y)
    _run_resident(model, x, y)


def test_the_bins_of_a_large_batch_are_embedded_in_pieces():
    _assert_matches_once(_build_table_model(frequency_scale=0.3), _draw_rows(COLUMNS, 1024), np.arange(1024) % 2)


class _CountOperators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.counts[function] += not function.is_view
        return function(*args, **(kwargs or {}))


def test_the_kernels_of_a_table_do_not_grow_with_its_columns():
    counts = []
    for copies in (2, 6):
        columns = Inputs(replace(part, name=f"{part.name}{i}") for i in range(copies) for part in COLUMNS.parts)
        model = _build_table_model(columns, frequency_scale=0.3)
        run = functools.partial(_run_resident, model, _draw_rows(columns), np.arange(ROWS) % 2)
        run()  # uploads the constants
        with _CountOperators() as mode:
            run()
        counts.append(+mode.counts)
    assert counts[0] == counts[1]


@pytest.mark.parametrize("index", [-1, 5, 1.5, np.nan])
def test_an_invalid_category_does_not_read_the_table_of_another_column(index):
    x = _draw_rows(COLUMNS)
    x[0, 2] = index
    assert not all(bool(holds) for holds, _ in _run_resident(_build_table_model(), x, np.arange(ROWS) % 2).checks)


@pytest.mark.parametrize(
    ("layer", "columns"),
    [
        (nn.FeatureTokens(COLUMNS.parts, 3), COLUMNS),
        (nn.ListTokens(COLUMNS.parts[5], 3), Inputs(COLUMNS.parts[5:6])),
        (nn.ListTokens(Input("past", (1, 2)), 3), Inputs(COLUMNS.parts[2:3])),
    ],
)
def test_tokens_match_numpy(layer, columns):
    model = nn.Model(nn.Sequential([layer, nn.Flatten(), nn.Dense(1)]), nn.MSE(), columns)
    assert_matches_numpy(model, _draw_params(model), _draw_rows(columns), np.ones(ROWS))


def test_only_silence_after_the_first_sound_is_marked():
    x = np.array([[0, 1, 0, 2], [0, 0, 0, 0.0]])[..., None]
    _assert_matches_once(nn.Model(nn.Sequential([nn.MarkSteps(), nn.Dense(1)]), nn.MSE(), (4, 1)), x, x)


def _draw_bags(rng, lengths):
    weights = rng.random(lengths.sum()).astype(np.float32)
    return SparseVectorBatch(
        np.append(0, lengths.cumsum()), rng.integers(0, 7, len(weights)), weights
    ).serialize_vectors()


def _draw_events(rng, lengths):
    events = np.hstack([rng.random((lengths.sum(), 4)), rng.integers((0, 3), (3, 7), (lengths.sum(), 2))])
    return np.array(split_histories(events.astype(np.float32), lengths), object)


def _build_mixed_model(layer):
    columns = Inputs([Input("bytes", (1,), sparse=True), *COLUMNS.parts[1:2]])
    nodes = [nn.Node("a", "bytes", layer), nn.Node("b", "job", nn.TableEmbedding(columns.parts[1:], 2))]
    net = nn.Graph([*nodes, nn.Node("out", ("a", "b"), nn.Dense(1))], ["out"], inputs=columns.parts)
    return nn.Model(net, nn.MSE(), columns)


@pytest.mark.parametrize(
    ("layer", "draw"),
    [(nn.EmbeddingBag(7, 3), _draw_bags), (nn.EventPooling(2, (3, 4), True, 1, dim=3), _draw_events)],
)
def test_columns_of_bytes_match_numpy_also_if_rows_are_empty(layer, draw):
    rng = np.random.default_rng(0)
    model = _build_mixed_model(layer)
    y = rng.standard_normal(4)
    x, other, empty = (
        np.column_stack([draw(rng, np.array(lengths)), np.arange(4.0).astype(object)])
        for lengths in ([0, 5, 1, 0], [3, 0, 9, 4], [0, 0, 0, 0])
    )
    assert_matches_numpy(model, _draw_params(model), x, y, other=(other, y, None))
    _assert_matches_once(model, empty, y)


def test_a_bag_drops_entries_only_in_training():
    model = nn.Model(nn.EmbeddingBag(7, 1, 0.5), nn.MSE(), Inputs([Input("text", (1,), size=7, sparse=True)]))
    x = SparseVectorBatch(np.arange(201), np.zeros(200, int), np.ones(200)).serialize_vectors()[:, None]
    for train, values in ((True, {0, 2}), (False, {1})):
        _, _, z, _ = run_on_device(model, np.ones(7), x, np.zeros(200), None, create_context(train))
        assert set(to_numpy(z).flat) == values


def _build_recommender(**options):
    rng = np.random.default_rng(0)
    x = rng.integers(1, 31, (8, 7)) * (np.arange(7) < np.arange(8)[:, None])
    x[7, 4] = x[7, 1]
    net = nn.NextItem(**{"items": 30, "width": 8, "negatives": 12, "dropout": 0.0} | options)
    return nn.Model(net, nn.SampledSoftmax(), Inputs([Input("items", (7,), size=31)])), x.astype(float), np.zeros(8)


@pytest.mark.parametrize("ordered", [True, False])
def test_a_recommender_matches_numpy(ordered):
    model, x, y = _build_recommender(ordered=ordered)
    assert_matches_numpy(model, _draw_params(model), x, y)
    _run_resident(model, x, y)


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("options", [{}, {"repeats": True}, {"negatives": 64}], ids=str)
def test_a_recommender_follows_its_options_in_both_modes(ordered, options, monkeypatch):
    monkeypatch.setattr(recommend, "MAX_BLOCK_LOGITS", 100)
    model, x, y = _build_recommender(ordered=ordered, **options)
    sample = model.net.sample_rows(np.random.default_rng(2), groups=3)
    for fields in ({"train": False}, {}, {"sample": sample}):
        _assert_matches_once(model, x, y, functools.partial(create_context, **fields))


def test_the_candidates_have_the_same_shape_in_every_step():
    model, x, y = _build_recommender(negatives=18)
    (stage,) = _run_resident(model, x, y).stages
    assert len({stage(x, nn.Ctx(True, np.random.default_rng(seed)))[0].shape for seed in range(50)}) == 1


def test_a_gap_in_a_history_fails_a_check():
    model, x, y = _build_recommender()
    x[7, 3] = 0
    assert not all(bool(holds) for holds, _ in _run_resident(model, x, y).checks)


def test_a_forecaster_matches_numpy():
    x, y = draw_forecasts(np.random.default_rng(0), ROWS)
    net = nn.Residual(nn.Sequential([nn.Dense(8), nn.ReLU(), nn.Dense(12)]), nn.Dense(12))
    model = nn.Model(nn.Sequential([net, nn.Reshape((3, 4))]), FORECAST_LOSS, (4,))
    assert_matches_numpy(model, _draw_params(model), x[:, 0], y)


def _build_denoiser(columns=(0, 1, 2, 3), **options):
    parts = [Input("a", (1,), size=4), Input("b", (2,)), Input("c", (1,), size=MAX_STATES + 500), Input("d", (2,))]
    inputs = Inputs(parts[i] for i in columns)
    at = [i for part, cells in inputs.iter_column_slices() if not part.size for i in range(cells.start, cells.stop)]
    net = Denoiser(inputs.parts, at[1:], [1.5] * len(at[1:]), **{"hidden": 4, "dim": 0, "noise": 1.0} | options)
    x = _draw_rows(inputs, 30)
    x[::4, at[:2]] = 0
    y = np.zeros((30, net.out_shape(inputs)[0] if net.embeds else 1))
    return nn.Model(net, nn.MSE() if net.embeds else net.build_loss(), inputs), x, y


def test_a_detector_draws_the_same_noise_as_numpy():
    model, x, y = _build_denoiser(detects=True)
    assert_matches_numpy(model, _draw_params(model), x, y, tolerance=1e-5)  # the noise is float32
    _run_resident(model, x, y)


@pytest.mark.parametrize(
    "options",
    [{"dim": 2}, {"dim": 2, "embeds": True}, {"embeds": True}, {"noise": 0.0}, {"columns": [0]}, {"columns": [1]}],
    ids=str,
)
def test_a_denoiser_follows_its_options_in_both_modes(options):
    _assert_matches_once(*_build_denoiser(**options), tolerance=1e-5)
    _assert_matches_once(*_build_denoiser(**options), functools.partial(create_context, train=False))
