"""A model that cannot fit in memory is refused, with sizes that fit."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.errors import ConfigError
from sparkdl.nn.memory import count_largest_activation, require_memory


def count_weights(model: nn.Model) -> dict[str, int]:
    return {"weights": 4 * model.layout.size}


def test_weights_beyond_any_memory_are_not_allocated() -> None:
    model = nn.Model(nn.Sequential((nn.Dense(400_000), nn.Dense(400_000), nn.Dense(2))), nn.SoftmaxCrossEntropy(), (3,))
    with pytest.raises(ConfigError, match=r"at least 1,280\.0 GB .* Dense\.units \(model\.hidden\) from 400,000 to"):
        model.init(np.random.default_rng(0), np.float64)


def test_every_oversized_column_is_named() -> None:
    inputs = Inputs([Input("a", (1,), 2**20), Input("b", (1,), 2**21 + 2), Input("c", (1,), 50)])
    model = nn.Model(nn.Sequential((nn.TableEmbedding(inputs.parts), nn.Dense(2))), nn.SoftmaxCrossEntropy(), inputs)
    with pytest.raises(ConfigError, match=r"b\.size from 2,097,154 to .*, and data\.columns\.a\.size from") as error:
        require_memory(model, count_weights, 10**6, where="here")
    assert "columns.c" not in str(error.value)
    require_memory(model, count_weights, 4 * model.layout.size, where="here")


def test_largest_activation_is_found_in_nested_layers() -> None:
    net = nn.Sequential((nn.Dense(4), nn.Residual(nn.Sequential((nn.Dense(70), nn.Dense(4))))))
    assert count_largest_activation(net, (3,)) == 70
