"""Outputs and gradients of imported operators against PyTorch. Each group is exported as one module."""

from __future__ import annotations

import random

import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402

from tests.support.torch_formulas import GROUPS, SEQUENCE, Calling, Formulas  # noqa: E402
from tests.support.torch_parity import assert_matches_torch  # noqa: E402


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize("group", GROUPS)
def test_operators_match_torch(group):
    torch.manual_seed(0)
    shape, build = GROUPS[group]
    assert_matches_torch(Formulas(build()), lambda n: [torch.randn(n, *shape)])


# Each keeps the shape (N, 4, 6).
BLOCKS = [
    lambda: nn.Linear(6, 6),
    lambda: nn.Conv1d(4, 4, 3, padding=1),
    lambda: nn.Sequential(nn.BatchNorm1d(4), nn.ReLU(inplace=True)),
    lambda: nn.LayerNorm(6),
    lambda: nn.GroupNorm(2, 4),
    lambda: nn.GELU(),
    lambda: nn.PReLU(),
    lambda: nn.Softmax(1),
    lambda: nn.MaxPool1d(3, 1, 1),
    lambda: nn.TransformerEncoderLayer(6, 2, 8, 0.0, batch_first=True),
    lambda: Calling(nn.GRU(6, 3, batch_first=True, bidirectional=True), lambda m, x: m(x)[0]),
    lambda: Calling(nn.Linear(4, 4), lambda m, x: m(x.mT).mT),
    lambda: Calling(nn.Linear(6, 6), lambda m, x: m(x.transpose(0, 1).flatten(0, 1)).view(4, -1, 6).transpose(0, 1)),
    lambda: Calling(nn.Conv2d(2, 2, 3, padding=1), lambda m, x: m(x.reshape(-1, 2, 2, 6)).reshape_as(x)),
    lambda: Calling(nn.Linear(6, 6).requires_grad_(False), lambda m, x: m(x) @ m.weight),
]
MERGES = [
    lambda a, b: a + b,
    lambda a, b: a * b.sigmoid(),
    lambda a, b: torch.cat([a[..., :2], b[..., 2:]], -1),
    lambda a, b: torch.where(b > 0.1, a, b),
    lambda a, b: (a @ b.mT).softmax(-1) @ b,
]


class RandomGraph(nn.Module):
    """Applies five blocks in random order, some of them several times, to random pairs of earlier results."""

    def __init__(self, blocks, rng):
        super().__init__()
        self.blocks = nn.ModuleList(block() for block in blocks)
        order = [*rng.sample(range(5), 5), *rng.choices(range(5), k=2)]
        merges = [*rng.sample(MERGES, 5), *rng.choices(MERGES, k=2)]
        self.plan = [(order[i], merges[i], rng.randrange(i + 1)) for i in range(7)]

    def forward(self, x):
        results = [x]
        for block, merge, earlier in self.plan:
            results.append(self.blocks[block](merge(results[-1], results[earlier])))
        return results[-1]


@pytest.mark.parametrize("seed", range(3))
def test_random_compositions_match_torch(seed):
    torch.manual_seed(seed)
    module = RandomGraph(BLOCKS[seed::3], random.Random(seed))  # the seeds together use every block
    assert_matches_torch(module, lambda n: [torch.randn(n, *SEQUENCE)], steps=2)
