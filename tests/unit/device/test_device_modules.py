"""Whole imported networks and losses, and what a graph does around its steps, on the device."""

import pickle
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:RNN module weights are not part")]

from sparkdl import nn  # noqa: E402
from sparkdl.device.lowering import find_lowering  # noqa: E402
from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import HostRows, to_numpy, upload, upload_arrays  # noqa: E402
from sparkdl.nn.layer import CommunicationHooks  # noqa: E402
from sparkdl.nn.operators.buffers import HIGH, HIGH_DIGITS, store_buffer  # noqa: E402
from sparkdl.nn.operators.creation import encode_array  # noqa: E402
from sparkdl.nn.operators.guards import Branch, Guard  # noqa: E402
from sparkdl.nn.operators.program import Argument, Variable  # noqa: E402
from tests.support.devices import DEVICE, assert_matches_numpy, create_context, run_on_device  # noqa: E402
from tests.support.imported_cases import MODULES, draw, draw_integers, import_module  # noqa: E402
from tests.support.operator_graphs import H, W, X, write_steps  # noqa: E402

WEIGHT = Variable("w", (6, 6))
STATISTICS = [Variable("mean", (6,), "buffer"), Variable("running_var", (6,), "buffer")]
LENGTHS = (2, 4, 1, 2, 3)
LISTS = Argument("x", (3, 6), varying_axis=0, length_of="x", padding=0.5)
SCORES = Argument("y", (3, 6), varying_axis=0, length_of="x")
ROW = Argument("x", (6,))
OUTPUT = Argument("y", (6,))


def build(steps, variables=(), inputs=(ROW,), outputs=(OUTPUT,), loss=None, **options):
    net = nn.OperatorGraph(inputs, outputs, [WEIGHT, *variables], write_steps(**steps), **options)
    model = nn.Model(net, loss or nn.MSE(), net.in_shape)
    return model, model.init(np.random.default_rng(0), "float64")


def build_normalization():
    norm = ["batch_norm", H, None, None, "%mean", "%running_var", True, 0.3, 1e-5, None]
    steps = {name: ["getitem", norm, i] for i, name in enumerate(("y", "new:mean", "new:running_var"))}
    return build(steps, STATISTICS)


def draw_lists():
    return np.array([[draw(n, 6, seed=i)[0].tobytes()] for i, n in enumerate(LENGTHS)], object)


def compare_eagerly(model, params, x, y, w=None, create_ctx=create_context):
    """Compare a pass that no graph can capture with NumPy's."""
    expected = np.zeros(model.layout.size)
    totals, _ = model.accumulate_gradients(params, expected, x, y, w, create_ctx(), first=True)
    grad, sums, _, c = run_on_device(model, params, x, y, w, create_ctx())
    np.testing.assert_allclose(to_numpy(grad), expected, atol=1e-9)
    np.testing.assert_allclose([float(value) for value in sums], totals[:2])
    assert not c.on_host
    return c


def predict(model, params, x):
    network = DeviceNetwork(model, DEVICE, upload(params, DEVICE).dtype)
    p, _ = network.bind(upload(params, DEVICE))
    return to_numpy(network.forward(p, HostRows.from_batch(x), network.start_pass(nn.Ctx(keep=False))))


def list_failures(*case):
    return [message for holds, message in run_on_device(*case)[3].checks if not holds]


@pytest.mark.parametrize("name", MODULES)
def test_imported_module_matches_numpy(name):
    model, params, x, y = import_module(name)
    create_ctx = partial(create_context, step_values=np.array([0.25, 0.75]))
    assert_matches_numpy(model, params, x, y, create_ctx=create_ctx)
    assert not run_on_device(model, params, x, y)[3].reads_rows
    np.testing.assert_allclose(predict(model, params, x), model.predict_raw(params, x), atol=1e-9)


def test_integer_inputs_constants_and_several_outputs_stay_exact():
    large = 2**24 + 1
    offset = Variable("offset", (), "constant", "int64", data=encode_array(np.array(large)))
    ids = ["sub", "%ids", "%offset", 1]
    steps = {"y": ["add", H, ["embedding", W, ids, -1], 1], "same": ["add", ids, "%offset", 1]}
    inputs = [ROW, Argument("ids", (), "int64")]
    model, params = build(steps, [offset], inputs)
    x = np.column_stack([draw(6), draw_integers(6) + large])
    assert_matches_numpy(model, params, x, draw(6))
    assert not run_on_device(model, params, x, draw(6))[3].reads_rows
    assert b"torch" not in pickle.dumps(model)
    assert "'ids' takes values of the type int64" in list_failures(model, params, x + 0.5, draw(6))[0]
    model, params = build(steps, [offset], inputs, [OUTPUT, Argument("same", (), "int64")], output_dtype="float64")
    np.testing.assert_array_equal(predict(model, params.astype(np.float32), x)[:, -1], x[:, -1])


def test_buffers_follow_their_rules_and_the_context_of_each_step():
    seen = Variable("seen", (), "buffer", "int64", rule="sum", is_wide=True)
    total = Variable("total", (), "buffer", "double", is_wide=True)
    digits = [Variable(v.name + HIGH, (HIGH_DIGITS,), "buffer") for v in (seen, total)]
    steps = {
        "y": ["mul", H, ["step_value", "%factor", 0]],
        "new:factor": ["step_value", "%factor", 1],
        "new:seen": ["add", "%seen", ["sum", ["gt", X, 0], None, None], 1],
        "new:total": ["add", "%total", ["mean", X, None, None], 1],
    }
    model, params = build(steps, [seen, total, *digits, Variable("factor", (), "buffer")])
    for name, value in (store_buffer(seen, np.array(2**40 + 4090)) | store_buffer(total, np.array(-1e5 / 3))).items():
        model.layout.view_by_name(params)[name][...] = value
    case = model, params, draw(6), draw(6, seed=1)
    later = partial(create_context, step_rows=35, step_values=np.array([3.0, 4.0]))
    assert_matches_numpy(*case, create_ctx=later)
    c = run_on_device(*case, ctx=create_context(step_rows=10, step_values=np.array([1.0, 2.0])))[3]
    supplied = (upload_arrays(stage(case[2], later()), DEVICE) for stage in c.stages)
    replayed = run_on_device(*case, ctx=c.ctx, supplied=supplied)[0]
    torch.testing.assert_close(replayed, run_on_device(*case, ctx=later())[0])


@pytest.mark.parametrize("frozen", [[], ["mean", "running_var"]])
def test_batch_normalization_updates_its_statistics_unless_they_are_frozen(frozen):
    model, params = build_normalization()
    assert_matches_numpy(*(nn.freeze(model, params, frozen) if frozen else (model, params)), draw(6), draw(6, seed=1))


@pytest.mark.parametrize("rows", [5, 0])
def test_batch_normalization_is_synchronized(rows):
    def add_an_equal_rank(sums):
        sums *= 2

    create_ctx = partial(create_context, exchange=CommunicationHooks(allreduce=add_an_equal_rank))
    c = compare_eagerly(*build_normalization(), draw(6)[:rows], draw(6, seed=1)[:rows], create_ctx=create_ctx)
    assert not c.is_capturable


def test_a_wrapped_layer_updates_its_buffers():
    call = ["layer", H, nn.BatchNorm(affine=False), ("mean", "var"), ("%mean", "%running_var"), ("mean", "var")]
    model, params = build({"y": call}, STATISTICS)
    assert_matches_numpy(model, params, draw(6), draw(6, seed=1))
    assert_matches_numpy(*nn.freeze(model, params, ["mean", "running_var"]), draw(6), draw(6, seed=1))


@pytest.mark.parametrize("rows", [5, 2])
def test_the_size_of_the_batch_selects_a_branch(rows):
    few = Branch(True, [Guard(("LessThan", "N", 2))], write_steps(y=["sin", H]))
    model, params = build({"y": H}, branches=[Branch(True, [Guard(("GreaterThan", "N", 3))]), few])
    assert_matches_numpy(model, params, draw(6)[:rows], draw(6, seed=1)[:rows])


@pytest.mark.parametrize("option", ["", "groups_by_length", "scores_alone"])
def test_lists_are_padded_and_grouped_as_in_numpy(option):
    steps = {"y": ["sub", H, ["mean", ["sin", H], (0, 1), True], 1]}
    model, params = build(steps, (), [LISTS], [SCORES], **({option: True} if option else {}))
    x = draw_lists()
    np.testing.assert_allclose(predict(model, params, x), model.predict_raw(params, x), atol=1e-9)


def test_rows_of_one_shape_are_scored_alone():
    model, params = build({"y": ["softmax", H, 0]}, scores_alone=True)
    np.testing.assert_allclose(predict(model, params, draw(6)), 1)


def build_token_loss(loss, **options):
    targets = Argument("targets", (3,), "int64", varying_axis=0, length_of="x")
    steps = write_steps(loss=["expand", loss, (["sym_size", X, 0],)], weight=["ones_like", "%loss", None])
    graph = nn.OperatorGraph([LISTS, targets], [Argument("loss", ()), Argument("weight", ())], (), steps)
    return nn.GraphLoss(graph, (3,), comparable=False, is_batch_mean=True, **options)


def draw_tokens(width):
    return np.where(np.arange(width) < np.array(LENGTHS)[:, None], draw_integers(6, width), -100).astype(float)


KEPT = ["ne", "%targets", -100]
CHOSEN = ["gather", X, 2, ["reshape", ["mul", "%targets", KEPT], (["sym_size", X, 0], -1, 1)]]
TOTAL = ["sum", ["mul", ["select", ["square", CHOSEN], 2, 0], KEPT], None, None]


@pytest.mark.parametrize(("width", "is_sum"), [(3, False), (6, True)])
def test_a_loss_over_tokens_is_weighted_by_their_count(width, is_sum):
    loss = build_token_loss(TOTAL if is_sum else ["div", TOTAL, ["sum", KEPT, None, None], None], is_sum=is_sum)
    case = *build({"y": H}, (), [LISTS], [SCORES], loss), draw_lists()
    assert_matches_numpy(*case, draw_tokens(width), np.full(5, 2.0))
    assert "one value per row" in list_failures(*case, draw_tokens(width), np.arange(5.0))[0]
    assert "one label per position" in list_failures(*case, np.zeros((5, 5)))[0]
    assert "integers in 0..5" in list_failures(*case, np.full((5, 4), 6.0))[0]


def test_a_loss_that_depends_on_padding_runs_on_each_length():
    loss = build_token_loss(["mul", TOTAL, ["mean", ["sin", X], None, None]], trims_padding=True)
    c = compare_eagerly(*build({"y": H}, (), [LISTS], [SCORES], loss), draw_lists(), draw_tokens(4))
    assert not c.is_capturable


def test_a_loss_of_each_row_takes_sample_weights():
    steps = write_steps(loss=["sum", ["square", ["sub", X, "%y", 1]], (1,), False], weight=["amax", "%y", (1,), False])
    loss = nn.GraphLoss(
        nn.OperatorGraph([ROW, OUTPUT], [Argument("loss", ()), Argument("weight", ())], (), steps), (6,)
    )
    assert_matches_numpy(*build({"y": H}, loss=loss), draw(6), draw(6, seed=1), np.arange(5.0))


def test_a_graph_on_onnx_runtime_does_not_replay_its_steps():
    from sparkdl.api.inference.runtime_graph import RuntimeGraph

    assert find_lowering(RuntimeGraph) is not find_lowering(nn.OperatorGraph)
