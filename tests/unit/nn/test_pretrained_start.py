"""Starting from pretrained weights neither draws nor copies the parameters that they replace."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn import initializers
from sparkdl.nn.transforms.transfer import freeze_pretrained


@pytest.mark.parametrize("bits", [np.random.PCG64, np.random.MT19937])
@pytest.mark.parametrize("signs", [3, 4])  # an odd number leaves half a word in the generator
@pytest.mark.parametrize("init", ["GlorotUniform", "HeUniform", "LecunUniform", "HeNormal", "Zeros"])
def test_skipping_a_parameter_leaves_the_other_draws_unchanged(bits, signs, init):
    first = nn.ParamSpec((signs,), initializers.Signs())
    skipped = nn.ParamSpec((5, 7), getattr(initializers, init)())
    layout = nn.Layout({"first": first, "skipped": skipped, "last": nn.ParamSpec((64,), initializers.Signs())})
    expected = layout.init(np.random.Generator(bits(0)))
    drawn = layout.init(np.random.Generator(bits(0)), skip={"skipped"})
    np.testing.assert_array_equal(drawn[-64:], expected[-64:])


def test_a_frozen_model_shares_the_pretrained_arrays_and_copies_the_trained_ones():
    model = nn.Model(nn.Sequential([nn.Dense(3), nn.Dense(2)]), nn.MSE(), (4,))
    pretrained = {"dense_0/W": np.full((4, 3), 2, np.float32), "dense_1/W": np.full((3, 2), 3, np.float32)}
    params = model.init(np.random.default_rng(0), skip=pretrained)
    frozen, rest = freeze_pretrained(model, params, ["dense_0"], pretrained)
    assert np.shares_memory(frozen.constants["dense_0/W"], pretrained["dense_0/W"])
    assert not np.shares_memory(frozen.constants["dense_0/b"], params)
    np.testing.assert_array_equal(rest, [3] * 6 + [0] * 2)
