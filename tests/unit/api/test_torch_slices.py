"""A module that cuts its own lists takes lists of any length."""

import numpy as np
import pandas as pd
import pytest

import sparkdl

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long


class Recent(torch.nn.Module):
    def __init__(self, kept, has_positions):
        super().__init__()
        self.kept = kept
        self.items = torch.nn.Embedding(30, 2, padding_idx=0)
        self.positions = torch.nn.Parameter(torch.randn(20, 2)) if has_positions else None

    def forward(self, history):
        x = self.items(history[:, self.kept])
        return (x if self.positions is None else x * self.positions[: x.shape[1]]).sum(1)


@pytest.mark.parametrize(
    ("kept", "has_positions", "typical"),
    [(slice(-20, None), False, 9), (slice(20), True, 9), (slice(-20, None), True, 20)],
)
def test_lists_may_be_longer_than_the_slice(kept, has_positions, typical):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"history": [rng.integers(1, 30, n) for n in [3, typical, typical] * 4], "y": [0, 1] * 6})
    spec = sparkdl.DataSpec("history", "y")
    model = sparkdl.fit(rows, Recent(kept, has_positions), spec, training={"epochs": 1}, workers=1)
    module = model.to_torch()
    for length in (5, 19, 20, 21, 70):
        x = rng.integers(1, 30, (2, length))
        expected = module(torch.tensor(x)).softmax(1).detach()
        np.testing.assert_allclose(model.predict({"history": x.tolist()}), expected, atol=1e-5)


def test_a_slice_that_would_keep_only_padding_is_refused():
    rows = pd.DataFrame({"history": [[1] * 3, [2] * 30] * 4, "y": [0, 1] * 4})
    with pytest.raises(sparkdl.errors.ConfigError, match="slices at -20"):
        sparkdl.fit(rows, Recent(slice(-20, None), False), sparkdl.DataSpec("history", "y"), workers=1)


def test_a_long_list_after_the_first_rows_is_refused_too():
    rows = pd.DataFrame({"history": [[1] * 3, [2] * 5] * 600 + [[3] * 21], "y": [0, 1] * 600 + [0]})
    with pytest.raises(sparkdl.errors.ConfigError, match="slices at -20"):
        sparkdl.fit(rows, Recent(slice(-20, None), False), sparkdl.DataSpec("history", "y"), workers=1)
