"""Imported networks and losses as (model, float64 parameters, x, y), for comparisons between NumPy and a device."""

import functools
import warnings

import numpy as np
import pytest
import torch
from torch import nn as tnn
from torch.nn import functional as F

import sparkdl
from sparkdl import nn
from sparkdl.nn.losses.probing import Targets
from tests.support.torch_formulas import GROUPS, Formulas
from tests.support.torch_training import Net, to_table

ROWS = 5
SIZES = {"vocab_size": 20, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 24}


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=(ROWS, *shape))


def draw_integers(high, *shape):
    return np.random.default_rng(0).integers(0, high, (ROWS, *shape))


def import_case(module, *inputs, loss=None, y=None):
    """Import a module. The loss defaults to the squared error of random targets."""
    dtype = next(module.parameters()).dtype
    examples = [torch.tensor(x[:2], dtype=dtype if x.dtype.kind == "f" else None) for x in inputs]
    net = nn.from_torch(module, *examples)
    model = nn.Model(net, loss or nn.MSE(), net.in_shape)
    x = np.hstack([x.reshape(ROWS, -1) for x in inputs]).astype(float).reshape(ROWS, *net.in_shape)
    return model, model.init(np.random.default_rng(0), "float64"), x, draw(*model.out_shape, seed=1) if y is None else y


def import_torch_loss(function, z, y):
    from sparkdl.interop.torch.losses import import_loss

    return import_loss(function, torch.tensor(z), Targets(y.shape[1:]))


@functools.cache
def import_group(name):
    torch.manual_seed(0)
    shape, build = GROUPS[name]
    # The shift makes the parameters' gradient depend on each formula's gradient for its input.
    shift = tnn.Parameter(torch.randn(shape) / 9)
    module = Net(lambda m, x: m.formulas(x + m.shift), formulas=Formulas(build()), shift=shift)
    return import_case(module.double(), draw(*shape))


def build_mlp():
    layers = tnn.Sequential(tnn.Linear(4, 8), tnn.BatchNorm1d(8), tnn.ReLU(), tnn.Linear(8, 3))
    return import_case(layers, draw(4), loss=nn.SoftmaxCrossEntropy(), y=draw_integers(3))


def build_lstm():
    parts = {
        "table": tnn.Embedding(20, 6, padding_idx=0),
        "lstm": tnn.LSTM(6, 2, 2, batch_first=True, bidirectional=True),
    }
    return import_case(Net(lambda m, ids: m.a(m.lstm(m.table(ids))[0][:, -1]), **parts), draw_integers(20, 3))


def build_resnet():
    resnet = pytest.importorskip("torchvision.models.resnet")

    class Narrow(resnet.ResNet):
        def _make_layer(self, block, planes, *args, **kwargs):
            return super()._make_layer(block, planes // 32, *args, **kwargs)

    module = Narrow(resnet.BasicBlock, [1, 1, 1, 1])
    module.fc = tnn.Linear(16, 3)
    return import_case(module, draw(3, 40, 40), loss=nn.SoftmaxCrossEntropy(), y=draw_integers(3))


def import_transformer(module):
    mask = (np.arange(6) < np.array([6, 3, 5, 1, 6])[:, None]).astype(np.int64)
    wrapper = Net(None, model=module)
    wrapper.forward = lambda ids, mask: module(input_ids=ids, attention_mask=mask).logits
    return import_case(wrapper, draw_integers(20, 6), mask)


def build_bert():
    transformers = pytest.importorskip("transformers")
    dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = transformers.BertConfig(max_position_embeddings=8, **SIZES, **dropout)
    return import_transformer(transformers.BertForSequenceClassification(config))


def build_llama():
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(num_key_value_heads=1, use_cache=False, **SIZES)
    return import_transformer(transformers.LlamaForCausalLM(config))


def build_lightning():
    """The first step value is the weight of the penalty, and the second is the one that validation uses."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        lightning = pytest.importorskip("lightning")

    class Annealed(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = tnn.Linear(4, 2)

        def forward(self, x):
            return self.layer(x)

        def training_step(self, batch):
            penalty = self.layer.weight.square().sum()
            return F.l1_loss(self(batch[0]), batch[1]) + min(1, self.current_epoch / 2) * penalty

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    x, y = draw(4), draw(2, seed=1)
    options = {"epochs": 2, "workers": 1, "training": {"dashboard": False, "device": "cpu"}}
    fitted = sparkdl.fit(to_table({"x": x, "y": y}), Annealed(), sparkdl.DataSpec(["x"], "y"), **options)
    return fitted.model, fitted.params.astype(float), x, y


def build_function_loss():
    def focal(z, y):
        ce = F.cross_entropy(z, y, reduction="none")
        return ((1 - torch.exp(-ce)) ** 2 * ce).mean()

    y = draw_integers(3)
    return import_case(tnn.Linear(4, 3), draw(4), loss=import_torch_loss(focal, draw(3), y), y=y)


MODULES = {
    "mlp": build_mlp,
    "lstm": build_lstm,
    "function_loss": build_function_loss,
    "resnet": build_resnet,
    "bert": build_bert,
    "llama": build_llama,
    "lightning": build_lightning,
}


@functools.cache
def import_module(name):
    torch.manual_seed(0)
    return MODULES[name]()
