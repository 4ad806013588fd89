"""Base classes of the built-in optimizers: weight decay, per-parameter options and blockwise updates."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import NON_NEGATIVE, POSITIVE, check_fields
from sparkdl._base.typing import Array, Segment
from sparkdl.compiled import dispatch_to
from sparkdl.errors import InvalidValueError
from sparkdl.optim.base import Optimizer, State
from sparkdl.optim.blocks import allocate_scratch, iter_block_slices, iter_tensor_spans, merge_spans


@dataclass(frozen=True)
class Rule(Optimizer):
    """Base class of optimizers with weight decay and per-parameter learning rates.

    Args:
        lr: Base learning rate.
        weight_decay: Strength of the weight decay.
        exclude: Glob patterns, such as `*/gamma`, of parameters exempt from weight decay and LARS or LAMB trust ratios.
        exclude_vectors: Also exempt biases, normalization scales and other parameters with at most one axis (Goyal et
            al. 2017, arXiv:1706.02677).
        rates: Learning rate multipliers by glob pattern, such as `{"head/*": 10}`. The first match applies.

    Raises:
        ValueError: If a hyperparameter is out of range.
    """

    lr: float = field(default=0.01, metadata=POSITIVE)
    weight_decay: float = field(default=0.0, kw_only=True, metadata=NON_NEGATIVE)
    exclude: tuple[str, ...] = field(default=(), kw_only=True)
    exclude_vectors: bool = field(default=True, kw_only=True)
    rates: Mapping[str, float] = field(default_factory=dict, kw_only=True, hash=False)

    def __post_init__(self) -> None:
        check_fields(self)
        self._check_patterns("exclude", "*/b")
        if not all(isinstance(f, int | float) and 0 <= f < math.inf for f in self.rates.values()):
            raise InvalidValueError(
                f"{type(self).__name__}(rates={self.rates!r}): learning rate multipliers must be finite numbers >= 0."
            )

    def _check_patterns(self, name: str, example: str) -> None:
        """Convert the field `name` to a tuple of glob patterns, or raise ValueError."""
        patterns: object = getattr(self, name)
        if not isinstance(patterns, (list, tuple)) or not all(isinstance(p, str) for p in patterns):
            kind = type(self).__name__
            raise InvalidValueError(
                f'{kind}({name}={patterns!r}): {name} must be a tuple of patterns, such as ("{example}",).'
            )
        object.__setattr__(self, name, tuple(patterns))

    @property
    @abstractmethod
    def state_vector_names(self) -> tuple[str, ...]:
        """The names of the optimizer's state vectors, such as ("m", "v") for Adam."""

    def init(self, params: Array) -> State:
        vectors = {name: np.zeros(params.size, params.dtype) for name in self.state_vector_names}
        return vectors | {"t": np.zeros(1, np.int64)}

    def is_exempt_from_decay(self, segment: Segment) -> bool:
        """Check whether a parameter is exempt from weight decay and from LARS or LAMB learning rate scaling.

        Args:
            segment: The parameter's name and shape.

        Returns:
            True if `exclude` or `exclude_vectors` applies to the parameter.
        """
        vector = self.exclude_vectors and len(segment.shape) <= 1
        return vector or any(fnmatchcase(segment.name, pattern) for pattern in self.exclude)

    def get_lr_multiplier(self, segment: Segment) -> float:
        """Look up a parameter's learning rate multiplier.

        Args:
            segment: The parameter, which is matched by name.

        Returns:
            The value of the first matching pattern in `rates`, or 1.
        """
        return next((float(f) for pattern, f in self.rates.items() if fnmatchcase(segment.name, pattern)), 1.0)


@dataclass(frozen=True)
class ElementwiseRule(Rule):
    """Base class of optimizers that update each weight from its own gradient and state only.

    Any shard of the parameter vector can therefore be updated independently.
    """

    @property
    @abstractmethod
    def decoupled(self) -> bool:
        """True if weight decay shrinks the weights directly, False if it is added to the gradient."""

    @abstractmethod
    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        """Update one cache-sized block of weights and optimizer state in place.

        Args:
            w: Weights (n,).
            g: Gradient (n,). May be overwritten.
            slots: The optimizer state for these weights, such as Adam's first and second moments.
            s: Scratch buffer (n,).
            lr: Learning rate.
            t: Step number, starting at 1.
        """

    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        assert params.shape == grad.shape, (params.shape, grad.shape)
        groups = _group_params_by_decay_and_lr(self, params.size, tuple(segments))
        slots = {name: state[name] for name in self.state_vector_names}
        decay_and_update_weights(self, params, grad, slots, groups, float(lr), increment_step(state))


class ParameterGroups(NamedTuple):
    """Consecutive ranges of the flat parameter vector, each with its own learning rate and weight decay.

    Attributes:
        bounds: Range i is bounds[i]:bounds[i + 1].
        lr_multipliers: The factor on each range's learning rate.
        weight_decays: The strength of each range's weight decay.
    """

    bounds: Array
    lr_multipliers: Array
    weight_decays: Array


@dispatch_to("sparkdl.optim.fast")
def decay_and_update_weights(
    optimizer: ElementwiseRule, params: Array, grad: Array, slots: State, groups: ParameterGroups, lr: float, t: int
) -> None:
    """Apply weight decay and the optimizer's update number `t` to the parameters and their state, in place."""
    scratch = allocate_scratch(params)
    bounds, multipliers, decays = (values.tolist() for values in groups)
    for (start, stop), multiplier, decay in zip(pairwise(bounds), multipliers, decays, strict=True):
        group_lr = lr * multiplier
        for at in iter_block_slices(start, stop):
            w, g, s = params[at], grad[at], scratch[: at.stop - at.start]
            if decay and optimizer.decoupled:
                w *= 1.0 - group_lr * decay
            elif decay:
                g += np.multiply(w, decay, out=s)
            optimizer.update(w, g, {name: values[at] for name, values in slots.items()}, s, group_lr, t)


@lru_cache(maxsize=32)
def _group_params_by_decay_and_lr(optimizer: Rule, size: int, segments: tuple[Segment, ...]) -> ParameterGroups:
    """Split the flat parameter vector into ranges that share a weight decay setting and learning rate multiplier.

    The ranges are cached, so that parameter names are matched against the optimizer's glob patterns only once.
    """
    tensors = iter_tensor_spans(size, segments, optimizer.is_exempt_from_decay, optimizer.get_lr_multiplier)
    spans = list(merge_spans(tensors))
    return ParameterGroups(
        np.array([0, *(min(span.stop, size) for span in spans)], np.int64),
        np.array([span.rate for span in spans], np.float64),
        np.array([0.0 if span.excluded else optimizer.weight_decay for span in spans], np.float64),
    )


def increment_step(state: State) -> int:
    """Increment the optimizer's step counter in place and return its new value."""
    t = int(state["t"].item(0)) + 1
    state["t"].fill(t)
    return t
