"""Fused operators and fast paths of imported modules, beside PyTorch and on the arguments that they leave alone."""

import gc
import math
import tracemalloc
import weakref

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch.nn import functional as F  # noqa: E402

from sparkdl import nn  # noqa: E402
from sparkdl.compiled import use_compiled_kernels  # noqa: E402
from sparkdl.nn.operators.patterns import replace_patterns  # noqa: E402
from sparkdl.ops.attention import attention  # noqa: E402
from tests.support.torch_parity import assert_matches_torch  # noqa: E402


class Function(torch.nn.Module):
    """`function(x * scale, *parameters)`, for parameters of the given shapes."""

    def __init__(self, function, *shapes):
        super().__init__()
        self.function = function
        self.scale = torch.nn.Parameter(torch.ones(()))
        generator = torch.Generator().manual_seed(0)
        self.weights = torch.nn.ParameterList(0.3 * torch.randn(shape, generator=generator) for shape in shapes)

    def forward(self, x):
        return self.function(x * self.scale, *self.weights)


def gelu(x, cubic=0.044715):
    return 0.5 * x * (1.0 + torch.tanh(math.sqrt(2.0 / math.pi) * (x + cubic * torch.pow(x, 3.0))))


def normalize(x, weight):
    return weight * (x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True) + 1e-6)).to(x.dtype)


def rotate(x, angles=None, half=20):
    if angles is None:
        angles = torch.arange(x.shape[2] * x.shape[3]).to(x.dtype).reshape(x.shape[2:])
    return x * angles.cos() + torch.cat((-x[..., half:], x[..., :half]), dim=-1) * angles.sin()


def rotate_some(x):
    is_turned = torch.arange(8) % 3 == 0
    return x * ~is_turned + torch.cat((-x[..., 4:], x[..., :4]), dim=-1) * is_turned


def pick(x, dim=1, count=1):
    return x.log_softmax(dim).gather(1, x.topk(count, 1).indices)


def attend(x, is_causal=True, window=9):
    positions = torch.arange(x.shape[2])
    mask = (x[:, :1, None, :, 0] > -0.5) | (positions == 0)
    if is_causal:
        mask = mask & (positions <= positions[:, None]) & ((positions > positions[:, None] - window) | (positions == 0))
    return F.scaled_dot_product_attention(x, x.flip(1), 2 * x, mask)


def bag(x, table, mode):
    return F.embedding_bag((3 * x.detach().abs()).long() % 5, table, mode=mode, padding_idx=2) * x[:, :1]


def excite(x, w):
    x = x.permute(0, 3, 1, 2)
    return x * (x.mean((2, 3), keepdim=True) + F.adaptive_avg_pool2d(x.sin(), 1)).sigmoid() * w + x


def add_branches(x, weight):
    """The sum hands one gradient to two branches that would both overwrite it."""
    left, right = (F.batch_norm(a, None, None, weight, training=True) for a in (x, x.sin()))
    return (F.silu(left) + right.relu()).sin() + x


def update_slices(x, w):
    y = (x * w).permute(0, 3, 1, 2)
    y[:, 1:4] += x[..., :3].permute(0, 3, 1, 2).sin()
    y[..., 0] *= y[..., 1].clone()
    whole = y[:, :9]
    whole += w[:, None, None]
    return y * y


def multiply_heads(x, bias=None, dim=-1):
    """Attention with 70 queries, and values that are wider than the keys."""
    scores = x[..., :8] @ x[..., 8:16].transpose(2, 3) * 0.3
    scores = scores if bias is None else scores + bias
    return F.dropout(scores.softmax(dim), 0.5, False) @ x[..., 5:]


RAMP = torch.arange(70.0).outer(torch.arange(70.0) + 3).sin()
FUSED = {
    "attend_by_products": (Function(lambda x: (x @ x.cos().transpose(2, 3)).softmax(-1) @ x), (2, 5, 8)),
    "attend_by_products with a fixed bias": (Function(lambda x: multiply_heads(x, RAMP)), (2, 70, 24)),
    "attend_by_products with a trained bias": (Function(multiply_heads, (2, 1, 70)), (2, 70, 24)),
    "attend_by_products along the queries": (Function(lambda x: multiply_heads(x, dim=2)), (2, 70, 24)),
    "put_into_view": (Function(update_slices, (5,)), (2, 3, 5)),
    "gelu": (Function(gelu), (7,)),
    "gelu_into": (Function(lambda x, w: F.gelu(F.conv2d(x, w)) + x, (4, 4, 1, 1)), (4, 3, 2)),
    "scale_by_rms": (Function(normalize, (24,)), (3, 24)),
    "scale_by_rms of a matrix of weights": (Function(normalize, (3, 24)), (3, 24)),
    "rotate_halves": (Function(lambda x: rotate(x.transpose(1, 2))), (5, 3, 40)),
    "rotate_halves that are unequal": (Function(lambda x: rotate(x, half=3)), (2, 5, 8)),
    "rotate_halves by trained angles": (Function(rotate, (5, 40)), (2, 5, 40)),
    "rotate_halves by a mask": (Function(rotate_some), (2, 5, 8)),
    "gate_by_silu": (Function(lambda x: F.silu(4 * x[..., :19]) * x[..., 19:]), (3, 38)),
    "gate_by_silu of broadcast values": (Function(lambda x, w: w * F.silu(x), (5,)), (3, 5)),
    "gate_by_silu of constant values": (Function(lambda x: x.detach().cos() * F.silu(x)), (3, 5)),
    "activated_batch_norm in branches with one gradient": (Function(add_branches, (5,)), (5, 7)),
    "activated_batch_norm with fixed statistics": (
        Function(lambda x, w: F.hardswish(F.batch_norm(x, torch.ones(5), torch.ones(5) / 9, w + 1, w)), (5,)),
        (5, 7),
    ),
    "gather_log_softmax": (Function(pick), (37,)),
    "gather_log_softmax of two classes": (Function(lambda x: pick(x, count=2)), (37,)),
    "gather_log_softmax along another axis": (Function(lambda x: pick(x, dim=2)), (4, 5)),
}
OTHERS = {
    "another cubic": (Function(lambda x: gelu(x, 0.3) + x**4), (7,)),
    "a gate with another reader": (Function(lambda x: (gate := F.silu(x)) * x + gate), (7,)),
    "products of stacked vectors": (Function(lambda x: (v := torch.stack([x, x.sin()], -2)) @ v.mT), (3, 5)),
    "broadcast indices": (Function(lambda x: x[:, :, torch.tensor([[0], [-1]]), torch.tensor([2, 2])]), (16, 3, 3)),
    "wide bags": (Function(lambda x, table: bag(x, table, "sum"), (5, 37)), (20,)),
    "addmm": (Function(lambda x, w, b: torch.addmm(b, x, w), (6, 5), (5,)), (6,)),
    "scaled addmm": (Function(lambda x, w, b: torch.addmm(b, x, w, beta=2, alpha=3), (6, 5), (1,)), (6,)),
    "padded and causal attention": (Function(attend), (2, 6, 8)),
    "padded attention": (Function(lambda x: attend(x, False)), (2, 6, 8)),
    "windowed attention": (Function(lambda x: attend(x, window=2)), (2, 6, 8)),
    "biased attention": (Function(lambda x: F.scaled_dot_product_attention(x, x.cos(), x, RAMP)), (2, 70, 8)),
    "summed bags": (Function(lambda x, table: bag(x, table, "sum"), (5, 3)), (4,)),
    "averaged bags": (Function(lambda x, table: bag(x, table, "mean"), (5, 3)), (2,)),
    "distinct indices": (Function(lambda x: x[:, :, torch.tensor([0, 1, -1]), torch.tensor([2, 0, 1])]), (16, 3, 3)),
    "aliased indices": (Function(lambda x: x[:, :, torch.tensor([2, 1, -1]), torch.tensor([1, 0, 1])]), (16, 3, 3)),
    "wide filters": (Function(lambda x, w: F.conv2d(x, w / 8, padding=1), (70, 29, 3, 3)), (29, 3, 3)),
    "shared filters": (Function(lambda x, w: F.conv1d(F.conv1d(x, w / 8), w / 8), (80, 80, 3)), (80, 6)),
    "pointwise filters": (Function(lambda x, w, b: F.conv2d(x, w, b).relu(), (5, 3, 1, 1), (5,)), (3, 2, 4)),
    "strided pointwise filters": (Function(lambda x, w: F.conv1d(x, w, stride=2, padding=1), (5, 3, 1)), (3, 6)),
    "squeeze and excitation": (Function(excite, (19, 1, 1)), (21, 22, 19)),
    "sums and norms of stacks": (Function(lambda x: x.sum(1) * x.norm(2, 1) + (0 * x).norm(2, 1)), (8, 19)),
    "an infinite slope outside a clamp": (Function(lambda x: x.clamp(min=0).sqrt() + x.clamp(-1, 0.5)), (9,)),
    "resampled channels": (Function(lambda x: F.interpolate(F.pad(x, (2, 1, 0, 3), "reflect"), (3, 11))), (8, 4, 5)),
    "an unused part": (Function(lambda x: torch.mul(*x.permute(2, 0, 3, 1).unbind()[::2])), (2, 3, 4)),
    "a GELU's input with another reader": (Function(lambda x, w: F.gelu(z := F.linear(x, w)) * z, (3, 4)), (4,)),
    "hard swish": (Function(lambda x: F.hardswish(4 * x)), (33,)),
}


def import_and_compare(name, dtype):
    """Check the outputs and gradients of a case against PyTorch, and return its imported graph."""
    module, shape = (FUSED | OTHERS)[name]
    torch.manual_seed(0)
    return assert_matches_torch(module, lambda rows: [torch.randn(rows, *shape, dtype=getattr(torch, dtype))], dtype)


# One case for each kernel. The others differ from these in their patterns and shapes, whatever the dtype.
@pytest.mark.parametrize(
    "name",
    [
        *("gelu", "scale_by_rms", "rotate_halves", "gate_by_silu", "gather_log_softmax", "hard swish"),
        *("wide bags", "distinct indices", "padded and causal attention", "wide filters"),
    ],
)
def test_float64_outputs_and_gradients_are_those_of_pytorch(name):
    import_and_compare(name, "float64")


@pytest.mark.parametrize("name", FUSED | OTHERS)
def test_only_exact_patterns_are_replaced_and_a_pass_matches_pytorch_without_garbage(name):
    graph = import_and_compare(name, "float32")
    replaced = replace_patterns(graph.steps, [graph.outputs[0].name])
    new = {step.operator for step in replaced} - {step.operator for step in graph.steps}
    assert new == ({name.split()[0]} if name in FUSED else set())
    model = nn.Model(graph, nn.MSE(), graph.in_shape)
    params = model.init(np.random.default_rng(0))
    gc.disable()  # a reference cycle would keep the activations of many steps
    try:
        tape = weakref.ref(model.forward(params, np.ones((2, *graph.in_shape)), nn.Ctx(train=True))[1]._tape)
        assert tape() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(("keys", "d", "dv"), [(9, 16, 32), (70, 16, 32), (70, 16, 80), (21, 72, 8)])
@pytest.mark.parametrize("leading", [(), (3, 67), (2, 1, 1)])
@pytest.mark.parametrize("lowest", [-np.inf, np.finfo(np.float32).min])
def test_attention_adds_a_broadcast_bias(keys, d, dv, leading, lowest):
    q, k, v, bias = map(torch.randn, [(2, 3, 67, d), (2, 3, keys, d), (2, 3, keys, dv), (*leading, keys)])
    bias[..., ::3] = float(lowest)
    y = np.empty((2, 3, 67, dv), np.float32)
    attention(q.numpy(), k.numpy(), v.numpy(), None, False, y, for_backward=False, bias=bias.numpy())
    np.testing.assert_allclose(y, (q @ k.transpose(2, 3) / d**0.5 + bias).softmax(-1) @ v, atol=1e-4)


@pytest.mark.parametrize(
    ("activate", "merged"),
    [
        *((F.silu, "silu"), (F.hardswish, "hard_swish"), (torch.nn.ReLU6(), "relu6"), (torch.sigmoid, "sigmoid")),
        *((F.hardtanh, None), (lambda x: F.silu(x) + x, None), (lambda x: F.silu(x.relu()), None)),
    ],
)
def test_batch_norm_applies_the_activation_that_is_its_only_reader(activate, merged):
    module = Function(lambda x, w: activate(F.batch_norm(x, None, None, 20 * w, w, training=True)), (19,))
    torch.manual_seed(0)
    graph = assert_matches_torch(module, lambda rows: [torch.randn(rows, 19, 5)], "float32")
    steps = replace_patterns(graph.steps, [graph.outputs[0].name])
    assert [step.args[1] for step in steps if step.operator == "activated_batch_norm"] == ([merged] if merged else [])


@pytest.mark.parametrize(
    "module", [Function(lambda x, w: x @ w, (40, 9)), Function(lambda x: x @ x.transpose(-1, -2))], ids=["mm", "bmm"]
)
def test_imported_products_follow_the_precision(module):
    x = torch.randn(3, 2, 5, 40)
    graph = nn.from_torch(module, x)
    model = nn.Model(graph, nn.MSE(), graph.in_shape, precision="bfloat16")
    actual = model.predict_raw(model.init(np.random.default_rng(0)), x.numpy())
    exact = module(x).detach().numpy()
    assert 1e-4 < np.linalg.norm(actual - exact) / np.linalg.norm(exact) < 1e-2


@use_compiled_kernels(True)
def test_the_output_of_batch_normalization_is_not_copied():
    x = torch.randn(4096, 16)
    graph = nn.from_torch(torch.nn.BatchNorm1d(16), x)
    model = nn.Model(graph, nn.MSE(), graph.in_shape)
    arguments = model.init(np.random.default_rng(0)), x.numpy(), nn.Ctx(train=True)
    model.forward(*arguments)  # loads the kernels
    tracemalloc.start()
    try:
        model.forward(*arguments)
        assert tracemalloc.get_traced_memory()[1] < 1.5 * x.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("is_stacked", [False, True])
def test_the_angles_of_rotary_embeddings_are_not_rounded(is_stacked):
    def encode(positions):
        frequencies = 0.9 ** torch.arange(8.0)[None]
        return (positions @ (frequencies.expand(positions.shape[0], 1, 8) if is_stacked else frequencies)).sin()

    module = Function(encode)
    x = torch.arange(1000.0, 1012).reshape(3, 4, 1)
    graph = nn.from_torch(module, x)
    model = nn.Model(graph, nn.MSE(), graph.in_shape, precision="bfloat16")
    actual = model.predict_raw(model.init(np.random.default_rng(0)), x.numpy())
    np.testing.assert_allclose(actual, module(x).detach(), atol=1e-3)
