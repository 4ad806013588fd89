"""Each operator of an imported graph gives NumPy's values and gradients on the device."""

from dataclasses import replace

import numpy as np
import pytest

torch = pytest.importorskip("torch")
IGNORED = ("ignore:Using padding='same'", "ignore:RNN module weights are not part")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings(*IGNORED)]

from sparkdl import nn  # noqa: E402
from sparkdl.device.imported.replay import ON_HOST  # noqa: E402
from sparkdl.device.imported.table import find_operator  # noqa: E402
from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import HostRows, to_numpy, upload  # noqa: E402
from sparkdl.nn.operators.products import BoundLayer  # noqa: E402
from sparkdl.nn.operators.registry import OPERATORS  # noqa: E402
from tests.support.devices import DEVICE, assert_matches_numpy, create_context, run_on_device  # noqa: E402
from tests.support.imported_cases import import_group  # noqa: E402
from tests.support.operator_graphs import H, W, X, build_case, emit, write_steps  # noqa: E402
from tests.support.torch_formulas import GROUPS  # noqa: E402

P = ["sigmoid", H]
ROW = ["select", W, 0, 0]
MASK = ["gt", X, 0]
INDICES = ["to", ["clamp_max", ["mul", ["abs", X], 3], 5], "int64"]  # in 0..5
FEW = ["arange", -2, 3, 2, "int64"]
HEADS = ["reshape", H, (5, 2, 2, 6)]
VOLUME = ["reshape", H, (5, 1, 2, 4, 3)]
N = ["sym_size", X, 0]
SMALLEST = float(np.finfo(np.float32).min)
UNARY = (
    "absolute acos asin asinh atanh ceil cosh deg2rad exp2 isfinite isinf isneginf isposinf log10 logical_not negative "
    "numpy_T relu6 sgn sinc sinh special_sinc square tan trunc zero"
)


def bag(offsets, mode, has_end):
    return ["getitem", ["embedding_bag", W, ["reshape", INDICES, (-1,)], offsets, mode, None, has_end, None], 0]


# The operators and arguments that the shared formulas do not produce.
CALLS = {
    "elementwise": [
        *([name, P] for name in UNARY.split()),
        *([name, H, ROW] for name in ("fmod", "hypot", "logaddexp", "maximum", "floor_divide")),
        *([name, INDICES, 6] for name in ("and", "or", "xor", "bitwise_and", "bitwise_or", "bitwise_xor")),
        *([f"logical_{name}", MASK, ["lt", X, 1]] for name in ("and", "or", "xor")),
        *(["acosh", ["add", P, 2, 1]], ["clip", H, -1, None], ["round", X, 1], ["to_copy", X, "int32"]),
        *(["round_to", ["add", ["sub", H, ["detach", H], 1], X, 1], kind] for kind in ("float16", "bfloat16")),
        *(["where", MASK, 0.1, 0.7], ["mul", MASK, 0.1], ["div", INDICES, 7, None], ["sqrt", INDICES]),
        *(["softmax", ["masked_fill", H, MASK, SMALLEST], 2], ["masked_fill", H, MASK, ["sum", W, None, None]]),
        *(["binary_cross_entropy", P, ["sigmoid", ["neg", H]], ["abs", ROW], reduction] for reduction in (0, 1, 2)),
    ],
    "creation": [
        *([name, (2, 3), None] for name in ("empty", "ones")),
        *([f"{name}_like", INDICES, None] for name in ("empty", "ones", "zeros")),
        *([f"new_{name}", X, (2,), "bool"] for name in ("empty", "zeros")),
        *(["full_like", X, 0.1, None], ["eye", 2, None, None], ["eye", 2, 3, "int64"], ["linspace", 0, 1, 4, None]),
        *(["arange", 0.1, 1, 0.4, "float"], ["step_value", ["sum", W, None, None], 0], ["fill", H, 0.3]),
        *(["scalar_tensor", [f"size_{name}", N, 3], None] for name in ("add", "sub", "mod", "truediv", "sym_max")),
        *(["scalar_tensor", [f"size_{name}", N, 5], None] for name in ("eq", "ne", "lt", "le", "gt", "ge", "sym_min")),
        *(["scalar_tensor", [f"size_{name}", ["sym_numel", X]], None] for name in ("neg", "sym_float")),
    ],
    "shapes": [
        *([name, (H, X), 1] for name in ("concat", "concatenate")),
        *(["t", W], ["swapdims", H, 1, 2], ["constant_pad_nd", H, (1, -2), None, 2.0]),
        *(["getitem", ["unsafe_chunk", H, 2, 2], 1], ["amin", H, (), True], ["argmin", X, None, False]),
        *(["stack", ["var_mean", H, None, None, None, True], 0], ["median", ["mul", X, ROW], None, None]),
        *(["getitem", ["topk", INDICES, 3, 2, True], 1], ["sum", H, None, True], ["roll", H, (2,), ()]),
    ],
    "indexing": [
        *(["unsafe_index", H, (None, FEW)], ["index_add", H, 1, FEW, ["slice", H, 1, 1, None, 1], 0.5]),
        *(
            ["index_put", H, (None, FEW), ROW, True],
            ["index_put", H, (None, ["arange", 2, None, None, None]), ROW, False],
        ),
        *(["index_put", H, (MASK,), ["sum", ROW, None, None], False], ["gather_log_softmax", H, 2, 2, INDICES]),
        ["index_put", H, (["gt", ["select", X, 2, 0], 0],), ["scalar_tensor", 2, None], True],
        *(bag(["arange", 3, 99, 20, None], mode, has_end) for mode in (0, 1) for has_end in (False, True)),
    ],
    "layers": [
        *(
            ["mm", W, W],
            ["matmul", ["reshape", ROW, (6, 1)], ["reshape", ROW, (1, 6)]],
            ["gelu_into", ["linear", X, W, None]],
        ),
        *(
            ["einsum", "i,j->ij", (ROW, ROW), None],
            ["gate_by_silu", H, X],
            ["rotate_halves", HEADS, ROW, ["sin", ROW], 3],
        ),
        *(["scale_by_rms", H, weight, 1e-3] for weight in (ROW, X)),
        *(
            ["attend_by_products", HEADS, ["transpose", HEADS, 2, 3], HEADS, 0.3, bias, dim]
            for bias, dim in ((None, 3), (["reshape", ["slice", ROW, 0, 0, 4, 1], (2, 2)], -1), (None, 2))
        ),
        *(
            ["getitem", ["activated_batch_norm", (H, None, None, None, None, True, 0.1, 1e-5, None), name], 0]
            for name in ("hard_swish", "relu6", "sigmoid", "silu")
        ),
        ["layer", X, nn.Dense(6), ("W", "b"), (["t", W], ROW)],
        ["rnn_relu_cell", ["select", X, 1, 0], ["select", X, 1, 1], W, W, None, None],
        ["getitem", ["adaptive_max_pool3d", ["reshape", ["mul", X, ROW], (5, 1, 2, 4, 3)], (1, 3, 2)], 0],
        *([f"upsample_nearest{kind}1d", H, (9,), None, None] for kind in ("", "_exact")),
        *([f"upsample_nearest{kind}3d", VOLUME, None, None, (2.0, 1.5, 1.0)] for kind in ("", "_exact")),
    ],
}
# These have no gradient in NumPy.
INFERENCE = [
    ["dense", X, W, ROW],
    ["dense_conv2d", ["reshape", X, (5, 3, 2, 4)], ["reshape", W, (2, 2, 3, 3)], None, (1, 1), (1, 0), (1, 1), 1],
    ["bound_layer", X, BoundLayer(nn.Dense(2, bias=False), {"W": np.ones((6, 2))})],
    ["call", np.cbrt, H],
]
MANY = ["full", (4000,), 0.3, "float"]
DRAWS = [
    *([name, (4000,), None] for name in ("rand", "randn")),
    *([f"{name}_like", MANY, None] for name in ("rand", "randn")),
    *([f"new_{name}", X, (4000,), None] for name in ("rand", "randn")),
    *(["bernoulli", MANY, None], ["bernoulli", MANY, 0.8], ["uniform", MANY, 2, 5], ["exponential", MANY, 4]),
    *(["normal", MANY, 3, 2, None], ["normal", MANY, None, MANY, None], ["normal", 1.0, None, 3.0, (4000,)]),
    *(["randint", 4, None, (4000,), None], ["randint", 2, 9, (4000,), "float"], ["randperm", 4000]),
    *(["dropout", MANY, 0.2, True], ["feature_dropout", ["reshape", MANY, (40, 100, 1)], 0.6, True]),
]
INVALID = {
    "Indices must be integers in 0..5": [
        *(["embedding", W, ["add", INDICES, 1, 1], -1], ["embedding", W, ["neg", INDICES], -1]),
        *(["gather", H, 2, ["add", INDICES, 1, 1]], ["one_hot", ["sub", INDICES, 1, 1], 6]),
        *(["index", W, (["sub", INDICES, 7, 1],)], ["scatter_add", H, 2, ["add", INDICES, 1, 1], H]),
    ],
    "must not decrease": [bag(["arange", 9, 0, -3, None], 0, False)],
    "BCELoss takes outputs in": [["binary_cross_entropy", H, P]],
    "An assertion in the network failed: positive": [["assert_async", MASK, "positive"]],
}


def list_operators(model):
    return {step.operator for train in (False, True) for step in model.net.get_interpreter(train, frozenset()).steps}


def predict(model, params, x):
    network = DeviceNetwork(model, DEVICE, torch.float64)
    p, _ = network.bind(upload(params, DEVICE))
    return to_numpy(network.forward(p, HostRows.from_batch(x), network.start_pass(nn.Ctx(keep=False))))


def compute_gradient(model, params, x, y):
    grad = np.zeros(model.layout.size)
    model.accumulate_gradients(params, grad, x, y, None, create_context(), first=True)
    return grad


@pytest.mark.parametrize("group", GROUPS)
def test_imported_formulas_match_numpy(group):
    model, params, x, y = import_group(group)
    if group in ("masks", "reductions"):  # a selection by a mask, and the gradient of a product, read values
        grad, _, _, c = run_on_device(model, params, x, y)
        assert not c.is_capturable
        np.testing.assert_allclose(to_numpy(grad), compute_gradient(model, params, x, y), rtol=1e-9, atol=1e-9)
    else:
        assert_matches_numpy(model, params, x, y)
    np.testing.assert_allclose(predict(model, params, x), model.predict_raw(params, x), rtol=1e-9, atol=1e-9)


def test_no_operator_is_left_out():
    calls = [*(call for group in CALLS.values() for call in group), *INFERENCE, *DRAWS]
    models = [build_case(*calls)[0], *(import_group(group)[0] for group in GROUPS)]
    assert OPERATORS.keys() - set().union(*map(list_operators, models)) == {"assert_async"}  # which is in INVALID


def test_each_operator_has_a_function():
    assert all(map(find_operator, OPERATORS.keys() - set(ON_HOST)))


@pytest.mark.parametrize("group", CALLS)
def test_calls_match_numpy(group):
    assert_matches_numpy(*build_case(*CALLS[group]))


def test_predictions_equal_those_of_numpy_even_if_they_are_random():
    model, params, x, _ = build_case(*INFERENCE, *DRAWS)
    np.testing.assert_allclose(predict(model, params, x), model.predict_raw(params, x), rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize("call", DRAWS, ids=lambda call: call[0])
def test_draws_in_training_have_the_distribution_of_numpy(call):
    torch.manual_seed(0)
    model, params, x, y = build_case(call)
    expected = model.forward(params, x, create_context())[0][0]
    (*_, first, c), (*_, second, _) = (run_on_device(model, params, x, y) for _ in range(2))
    assert c.is_capturable
    assert not torch.equal(first, second)
    actual = to_numpy(first[0])
    np.testing.assert_allclose(
        [actual.mean(), actual.std()], [expected.mean(), expected.std()], 0, 0.15 * expected.std()
    )


STATE = ["zeros", (2, 5, 6), None]


@pytest.mark.parametrize(
    "build",
    [
        lambda rate: ["dropout", H, rate, True],
        lambda rate: ["scaled_dot_product_attention", HEADS, HEADS, HEADS, None, rate, False, None, False],
        lambda rate: [
            "cat",
            ["rnn_tanh", ["transpose", X, 0, 1], STATE, (W,) * 4, False, 2, rate, True, False, False],
            0,
        ],
    ],
    ids=["dropout", "attention", "recurrent"],
)
def test_dropout_applies_unless_the_pass_has_no_noise(build):
    plain = run_on_device(*build_case(build(0.0)))[2]
    torch.testing.assert_close(run_on_device(*build_case(build(1e-12)))[2], plain)
    torch.testing.assert_close(run_on_device(*build_case(build(0.5)), has_noise=False)[2], plain)
    assert not torch.allclose(run_on_device(*build_case(build(0.5)))[2], plain)


@pytest.mark.parametrize("message", INVALID)
def test_invalid_values_fail_a_check_and_the_pass_survives(message):
    model, params, x, y = build_case(H)
    for call in INVALID[message]:
        steps = write_steps(y=["expand", ["reshape", H, (-1,)], (5, -1)])
        emit(call, steps)
        invalid = nn.Model(replace(model.net, steps=steps), model.loss, model.in_shape)
        checks = run_on_device(invalid, params, x, y)[3].checks
        assert any(message in text and not holds for holds, text in checks), call[0]


def test_a_final_probability_is_not_rounded_to_bfloat16():
    model, params, x, y = build_case(["sigmoid", ["add", ["tanh", H], 8, 1]])
    assert run_on_device(model, params.astype(np.float32), x, y, is_bfloat16=True)[2].max() < 1


def test_the_angles_of_rotary_embeddings_are_not_rounded_to_bfloat16():
    positions = ["arange", 1001, 1007, 1, "float"]
    outer = ["matmul", ["reshape", positions, (6, 1)], ["reshape", ROW, (1, 6)]]
    model, params, x, y = build_case(["sin", outer], ["sin", ["einsum", "i,j->ij", (positions, ROW), None]])
    z = run_on_device(model, params.astype(np.float32), x, y, is_bfloat16=True)[2]
    np.testing.assert_allclose(to_numpy(z), model.predict_raw(params, x), atol=1e-3)
