"""What an imported module keeps of PyTorch's semantics, and the errors for what it cannot keep."""

from __future__ import annotations

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn as tnn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

from sparkdl import nn  # noqa: E402
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings  # noqa: E402
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet  # noqa: E402
from tests.support.torch_parity import assert_matches_torch, without_dropout  # noqa: E402


class Module(tnn.Module):
    """A module from a function `(module, *inputs)` and its attributes."""

    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        for name, part in parts.items():
            if isinstance(part, tnn.Module | tnn.Parameter):
                setattr(self, name, part)
            else:
                self.register_buffer(name, part)

    def forward(self, *inputs):
        return self.function(self, *inputs)


def floats(*shape):
    return lambda n: [torch.randn(n, *shape)]


def tokens(n):
    ids = torch.randint(1, 20, (n, 6))
    ids[0, 3:] = 0
    return [ids]


def tied_language_model():
    embed = tnn.Embedding(20, 8, padding_idx=0)
    head = tnn.Linear(8, 20)
    head.weight = embed.weight
    block = tnn.TransformerEncoder(tnn.TransformerEncoderLayer(8, 2, 16, batch_first=True), 2)
    return Module(
        lambda m, x: m.head(m.block(m.embed(x) * m.scale, src_key_padding_mask=x == 0)[:, 0]),
        embed=embed,
        head=head,
        block=block,
        scale=tnn.Parameter(torch.tensor(1.5)),
        unused=tnn.Linear(2, 2),
    )


def partly_frozen_cnn():
    frozen = tnn.Sequential(tnn.Conv2d(2, 3, 3), tnn.BatchNorm2d(3)).requires_grad_(False)
    net = tnn.Sequential(frozen, tnn.Conv2d(3, 4, 1), tnn.BatchNorm2d(4), tnn.ReLU(), tnn.Flatten(), tnn.Linear(16, 2))
    frozen.eval()
    return net


def update_average(m, x):
    h = m.linear(x)
    if m.training:
        m.average = 0.9 * m.average + 0.1 * h.detach().mean(0)
        m.calls += 1
    return {"centered": h - m.average, "penalty": h.square().mean(), "first": h[:, 0]}


def small_gpt2():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(
        vocab_size=20, n_embd=8, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=1, use_cache=False
    )
    gpt = transformers.GPT2LMHeadModel(config)
    return Module(lambda m, x: m.gpt(x, attention_mask=x != 0).logits, gpt=gpt)


MODULES = {
    "ties": (tied_language_model, tokens),
    "frozen": (partly_frozen_cnn, floats(2, 4, 4)),
    "buffers": (
        lambda: Module(update_average, linear=tnn.Linear(3, 2), average=torch.zeros(2), calls=torch.tensor(0)),
        floats(3),
    ),
    "large integers": (
        lambda: Module(
            lambda m, ids, x: m.table((ids + m.salt) % 7) * x, table=tnn.Embedding(7, 2), salt=torch.tensor(2**60 + 1)
        ),
        lambda n: [torch.randint(2**40, (n,)), torch.randn(n, 2)],
    ),
    "gpt2": (small_gpt2, tokens),
}


@pytest.mark.parametrize("name", MODULES)
def test_two_sgd_steps_match_torch_in_float32(name):
    torch.manual_seed(0)
    build, make_inputs = MODULES[name]
    assert_matches_torch(without_dropout(build()), make_inputs, "float32", steps=2)


def build_model(module, *examples):
    net = nn.from_torch(module, *examples)
    model = nn.Model(net, nn.MSE(), net.in_shape)
    return model, model.init(np.random.default_rng(0))


def test_only_what_torch_would_train_is_trainable_and_the_module_is_unchanged():
    module = partly_frozen_cnn()
    module.unused = tnn.Identity()
    module.register_parameter("spare", tnn.Parameter(torch.ones(2)))
    before = {name: value.clone() for name, value in module.state_dict().items()}
    model, _ = build_model(module, np.zeros((1, 2, 4, 4)))
    assert [s.name for s in model.layout.trainable_segments] == [
        f"{i}.{name}" for i in (1, 2, 5) for name in ("weight", "bias")
    ]
    assert (module.training, module[0].training) == (True, False)
    assert all(torch.equal(value, before[name]) for name, value in module.state_dict().items())


@pytest.mark.parametrize(
    "function",
    [
        lambda m, x: F.dropout(x, 0.25, m.training, inplace=True),
        lambda m, x: F.dropout1d(x, 0.25, m.training),
        lambda m, x: F.scaled_dot_product_attention(*[x[:, None, :1]] * 3, dropout_p=0.25 * m.training),
        lambda m, x: x * torch.empty_like(x).bernoulli_(0.75) / 0.75 if m.training else x,
    ],
)
def test_dropout_acts_only_in_training(function):
    x = np.ones((2000, 2, 3), np.float32)
    model, params = build_model(Module(function).eval(), x)
    ctx = nn.Ctx(train=True, rng=np.random.default_rng(0))
    z, cache = model.forward(params, x, ctx)
    assert np.unique(z) == pytest.approx([0, 4 / 3])
    assert (z == 0).mean() == pytest.approx(0.25, abs=0.03)
    assert model.backward(params, cache, np.ones_like(z), params.copy(), ctx).sum() == pytest.approx(z.sum(), rel=1e-3)
    assert (model.predict_raw(params, x) == 1).all()
    assert model.net.is_stochastic


def test_an_lstm_keeps_its_dropout_and_noise_is_standard_normal():
    lstm = tnn.LSTM(3, 4, 2, batch_first=True, dropout=1.0)
    x = np.random.default_rng(0).standard_normal((3000, 2, 3)).astype(np.float32)
    module = Module(lambda m, x: (m.lstm(x)[0][:, -1], torch.randn_like(x[:, 0, 0])), lstm=lstm)
    model, params = build_model(module, x)
    z, _ = model.forward(params, x, nn.Ctx(train=True, rng=np.random.default_rng(0)))
    np.testing.assert_allclose(z[:, :4], module(torch.tensor(x))[0].detach(), atol=1e-6)
    assert (z[:, 4].mean(), z[:, 4].std()) == pytest.approx((0, 1), abs=0.06)
    assert model.predict_raw(params, x)[:, 0].std() > 1e-3


def test_an_empty_batch_takes_part_in_synchronized_batch_normalization():
    model, params = build_model(partly_frozen_cnn(), np.zeros((1, 2, 4, 4)))
    messages = []
    ctx = nn.Ctx(train=True, exchange=nn.CommunicationHooks(allreduce=lambda a: messages.append(a.size)))
    grad = np.zeros_like(params)
    model.accumulate_gradients(params, grad, np.zeros((0, 2, 4, 4)), np.zeros((0, 2)), None, ctx)
    assert (messages, grad.any()) == ([9, 8], False)


@pytest.mark.parametrize(
    ("function", "is_sparse"),
    [
        (lambda m, x: (m.table(x) * (x != 0)[..., None]).sum(1) + m.table(x[:, 0]), True),
        (lambda m, x: m.table(x + m.offsets).sum(1), True),
        (lambda m, x: F.embedding_bag(x, m.table.weight), True),
        (lambda m, x: m.table(x).sum(1) * x[:, :1], False),
        (lambda m, x: m.table(x).sum(1) @ m.table.weight[:4].T, False),
        (lambda m, x: m.table(x + m.offsets).sum(1) + m.table(x).sum(1), False),
        (lambda m, x: m.table(x % 50 + m.offsets).sum(1), True),
        (lambda m, x: m.table(((x.T * 2654435761 + 9) ^ 77).abs() // 3 % 30_000).sum(0), True),
        (lambda m, x: m.table(x[:, 0] % 7 + 5) * m.table(x[:, 1:].clamp(2, 5).int()).sum(1), True),
        (lambda m, x: m.table((x % 11)[:, 1:]).sum(1) * (x % 11)[:, :1], True),
        (lambda m, x: m.table(x % 50).sum(1) + m.table(x % 51).sum(1), False),
        (lambda m, x: m.table((x / 2).long() * 2).sum(1) + m.table((x / 2).long() * 2).sum(1), True),
        (lambda m, x: m.table((x / 2).long().flip(1) * 2).sum(1) + m.table((x / 2 * 2).long()).sum(1), False),
        (lambda m, x: (m.table(x % 50) * (x != 0)[..., None]).sum(1), False),
        (lambda m, x: m.table((x[:, 0] + x[:, 1]) % 50), False),
        (lambda m, x: m.table(x[:, :1] + m.offsets).sum(1), False),
        (lambda m, x: F.embedding(x, m.table.weight, padding_idx=3).sum(1), False),
    ],
)
def test_tables_are_sparse_only_if_their_rows_can_be_renumbered(function, is_sparse):
    x = np.array([[0, 7, 3], [9000, 0, 7]])
    module = Module(function, table=tnn.Embedding(30_000, 4), offsets=torch.tensor([0, 10_000, 20_000]))
    model, params = build_model(module, x)
    tables = SparseEmbeddings.find_in_model(model, batch_size=2)
    assert (tables is not None) == is_sparse
    if is_sparse:
        rows = EmbeddingWorkingSet.from_samples(model, tables, [x])
        z = rows.reduced_model.predict_raw(rows.gather_from_full_vector(params), rows.remap_sample_indices(x))
        np.testing.assert_allclose(z, module(torch.tensor(x)).detach(), atol=1e-6)


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, dy):
        return -dy


def pack(m, x):
    return m.gru(tnn.utils.rnn.pack_padded_sequence(x, x[:, 0, 0].long(), True, False))[1][0]


def branch(m, x):
    return x if x.sum() > 0 else -x


def transform(m, x):
    return torch.fft.rfft(x).abs()


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (pack, "packed sequences.*return m.gru"),
        (branch, r"control flow.*return x if x.sum\(\) > 0"),
        (transform, "aten.fft_rfft.*test_torch_import.py"),
        (lambda m, x: Reverse.apply(m.gru(x)[0]), "Function Reverse.*test_torch_import.py"),
        (lambda m, x: m.gru(x)[0].register_hook(torch.neg), "hook.*register_hook"),
        (lambda m, x: x + x[4], "at least 5 rows"),
        (lambda m, x: x.transpose(0, 1), "batch as their first axis"),
        (lambda m, x: m.gru(x[..., :1]), r"float32 \(N, 2, 3\).*m.gru"),
        (lambda m, x: x * m.gru.bias_hh_l0.data.mul_(2)[0], "modifies gru.bias_hh_l0"),
    ],
)
def test_what_cannot_be_imported_is_an_error(function, message):
    with pytest.raises(ValueError, match=f"(?s){message}"):
        nn.from_torch(Module(function, gru=tnn.GRU(3, 2, batch_first=True)), torch.zeros(2, 2, 3))


def test_distances_to_a_codebook_hold_for_any_batch_size():
    module = Module(lambda m, x: torch.cdist(x, m.codes), codes=tnn.Parameter(torch.randn(8, 3)))
    assert_matches_torch(module, floats(3))


def test_tensors_that_forward_keeps_do_not_reach_the_module():
    def remember(m, x):
        m.weights = x.softmax(1)
        return m.weights

    module = Module(remember)
    nn.from_torch(module, torch.zeros(2, 3))
    assert not hasattr(module, "weights")


def count_steps(m, x):
    m.step += 1
    return x * m.step


def average_inputs(m, x):
    m.center = 0.9 * m.center + 0.1 * x.mean(0)
    return x - m.center


def overwrite_center(m, x):
    m.center = x.mean(0)
    return x - m.center


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda m, x: x * random.random(), "Python's random"),
        (lambda m, x: x * np.random.beta(1, 1), "np.random"),  # noqa: NPY002
        (count_steps, "attribute step"),
        (average_inputs, "attribute center"),
    ],
)
def test_python_state_that_the_graph_freezes_is_refused(function, message):
    module = Module(function)
    module.step = 0
    module.center = torch.zeros(3)
    with pytest.raises(ValueError, match=message):
        nn.from_torch(module, torch.zeros(2, 3))
    module.function = overwrite_center
    nn.from_torch(module, torch.zeros(2, 3))


@pytest.mark.parametrize("is_trained", [False, True])
def test_a_trained_submodule_without_its_dropout_is_reported(is_trained, caplog):
    encoder = tnn.Sequential(tnn.Linear(3, 3), tnn.Dropout()).requires_grad_(is_trained).eval()
    nn.from_torch(Module(lambda m, x: m.encoder(x), encoder=encoder), torch.zeros(2, 3))
    assert ("encoder is in evaluation mode" in caplog.text) == is_trained
