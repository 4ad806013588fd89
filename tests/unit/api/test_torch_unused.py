"""A step leaves alone the parameters of a PyTorch module that its minibatch does not use."""

import copy
import itertools

import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data.reading import ReadingOptions
from tests.support.defaults import patch_options

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


LISTS = [1, 2, 3], [3, 2, 1, 2, 3, 1, 2, 3, 1, 2]


class TwoHeads(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(4, 2, padding_idx=0)
        self.short = torch.nn.Linear(2, 1)
        self.long = torch.nn.Linear(2, 1)

    def forward(self, x):
        head = self.long if x.shape[1] > 8 else self.short
        return head(self.embedding(x).sum(1) / 10)[:, 0]


def create_optimizer(module):
    return torch.optim.SGD(module.parameters(), 0.05, momentum=0.9, weight_decay=0.1)


def train_in_pytorch(module, lists, skips):
    optimizer = create_optimizer(module)
    for ids in lists:
        optimizer.zero_grad()
        loss = (module(torch.tensor([ids])) - len(ids)).square().mean()
        (loss if skips else loss + 0 * sum(p.sum() for p in module.parameters())).backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(module.parameters())


@pytest.mark.parametrize("skips", [True, False], ids=["today", "earlier rule"])
def test_momentum_and_decay_skip_the_other_branch(skips, monkeypatch):
    torch.manual_seed(0)
    module = TwoHeads()
    orders = itertools.product((LISTS, LISTS[::-1]), repeat=2)  # each epoch shuffles
    candidates = [train_in_pytorch(copy.deepcopy(module), [*first, *second], skips) for first, second in orders]
    patch_options(monkeypatch, ReadingOptions, skips_unused_parameters=skips)
    spec = sparkdl.DataSpec("x", "y", task="regression", valid_fraction=0, standardize_target=False)
    table = pa.table({"x": LISTS, "y": [3.0, 10.0]})
    options = {"loss": torch.nn.MSELoss(), "training": {"epochs": 2, "batch_size": 1}, "workers": 1}
    trained = sparkdl.fit(table, module, spec, optimizer=create_optimizer(module), **options).to_torch()
    actual = torch.nn.utils.parameters_to_vector(trained.parameters())
    assert any(torch.allclose(actual, expected, atol=1e-4) for expected in candidates)
