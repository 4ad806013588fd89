"""The same random numbers for a PyTorch module and for its graph.

The two draw in different orders, so a draw depends only on the seed, the distribution and the number of elements.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from sparkdl._base.typing import Array
from sparkdl.interop.torch.calling import list_tensors
from sparkdl.interop.torch.converter import name_operator
from sparkdl.nn.layers.dropout import BITS

# By ATen operator: the draw, given the generator, the shape and the operator's arguments by name.
DRAWS: dict[str, Callable[[Any, Any, dict[str, Any]], Any]] = {
    "bernoulli": lambda rng, shape, given: rng.random(shape) < given.get("p", given["self"]),
    "exponential": lambda rng, shape, given: rng.exponential(1 / given["lambd"], shape),
    "normal": lambda rng, shape, given: rng.normal(given["mean"], given["std"], shape),
    "rand": lambda rng, shape, given: rng.random(shape),
    "randint": lambda rng, shape, given: rng.integers(given.get("low", 0), given["high"], shape),
    "randn": lambda rng, shape, given: rng.standard_normal(shape),
    "randperm": lambda rng, shape, given: rng.permutation(given["n"]),
    "uniform": lambda rng, shape, given: rng.uniform(given["from"], given["to"], shape),
}


class RestartingGenerator:
    """Stands in for a `np.random.Generator`, and starts from its seed at each call."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def __getattr__(self, name: str) -> Any:
        return getattr(np.random.default_rng(self._seed), name)

    def random(self, shape: Any) -> Array:
        """Draw from (0, 1) with the bits of a dropout mask, which keeps the elements below 1 - rate."""
        size = math.prod(shape)
        words = self.bit_generator.random_raw(-(-size * BITS // 64)).view(np.uint16)[:size]
        return np.asarray(1 - (words + 0.5) / 2**BITS).reshape(shape)


class ControlledDraws(TorchDispatchMode):  # type: ignore[misc]
    """Replaces PyTorch's random numbers with those of a generator.

    Attributes:
        uncontrolled: The operators that drew random numbers of their own.
        results: A copy of each floating-point result, if they are recorded.
    """

    def __init__(self, rng: RestartingGenerator, records: bool) -> None:
        super().__init__()
        self.uncontrolled: set[str] = set()
        self.results: list[Array] = []
        self._rng = rng
        self._records = records

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and the guard against it slows down each call

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        state = torch.get_rng_state() if torch.Tag.nondeterministic_seeded in function.tags else None
        result = function(*args, **kwargs or {})
        if state is not None and not torch.equal(state, torch.get_rng_state()):
            self._replace(function, args, kwargs or {}, result)
        if self._records:
            self.results += [x.double().numpy(force=True).copy() for x in list_tensors(result) if x.is_floating_point()]
        return result

    def _replace(self, function: Any, args: Any, kwargs: Any, result: Any) -> None:
        if (draw := DRAWS.get(name_operator(function).removesuffix("_like"))) is None:
            self.uncontrolled.add(str(function))
            return
        defaults = {argument.name: argument.default_value for argument in function._schema.arguments}
        given = defaults | dict(zip(defaults, args, strict=False)) | kwargs
        given = {name: x.double().numpy(force=True) if torch.is_tensor(x) else x for name, x in given.items()}
        result.copy_(torch.as_tensor(np.asarray(draw(self._rng, tuple(result.shape), given))))
