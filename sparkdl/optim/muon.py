"""The Muon optimizer, which orthogonalizes the updates of hidden weight matrices."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property, partial
from typing import NamedTuple, cast

import numpy as np

from sparkdl._base.fields import COUNT, FRACTION, NON_NEGATIVE
from sparkdl._base.typing import Array, Segment
from sparkdl.errors import InvalidValueError
from sparkdl.optim.adam import AdamW, _MomentRule, update_moments
from sparkdl.optim.base import State
from sparkdl.optim.blocks import norm
from sparkdl.optim.rule import (
    ParameterGroups,
    _group_params_by_decay_and_lr,
    decay_and_update_weights,
    increment_step,
)

LINEAR, CUBIC, QUINTIC = 3.4445, -4.7750, 2.0315
UPDATE_RMS = 0.2  # typical of AdamW
_ROUNDER = 1.5 * 2.0**28  # float64 values near this one are multiples of 2^-24


class MatrixRole(NamedTuple):
    """How a network uses a parameter: as a stack of `depth` matrices, which may be those of a hidden layer."""

    depth: int
    hidden: bool
    outputs_first: bool = False  # PyTorch's order of axes


class Ranks(NamedTuple):
    """The ranks that divide the orthogonalization among them. `allreduce` sums a vector over all of them in place."""

    rank: int = 0
    size: int = 1
    allreduce: Callable[[Array], None] | None = None


class MatrixStack(NamedTuple):
    """A parameter that Muon treats as a stack of matrices, with the `shape` (depth, rows, columns)."""

    segment: Segment
    shape: tuple[int, int, int]

    @property
    def costs(self) -> list[int]:
        """The cost of orthogonalizing each matrix in the stack: rows * columns * min(rows, columns)."""
        depth, rows, columns = self.shape
        return [rows * columns * min(rows, columns)] * depth


@dataclass(frozen=True)
class Muon(_MomentRule):
    """Orthogonalized momentum for hidden weight matrices, and AdamW for all other parameters (arXiv:2502.16982).

    A matrix w with gradient g is updated as m <- momentum m + (1 - momentum) g; w <- w - lr (0.2 sqrt(max(rows,
    columns)) O + weight_decay w). O is the Nesterov momentum, momentum m + (1 - momentum) g, after Newton-Schulz
    iterations have moved its singular values close to 1. The factor gives the update the size of AdamW's, so both share
    one learning rate. See `Rule` for per-parameter options.

    The hidden matrices are the weights of dense, convolutional, recurrent and attention layers, except the output
    layers. A kernel is flattened to (inputs, filters), and each ensemble member's matrix is orthogonalized on its own.

    Args:
        lr: Base learning rate.
        beta1: Decay rate of AdamW's first moment.
        beta2: Decay rate of AdamW's second moment.
        eps: Lower limit of the denominators, for numerical stability.
        weight_decay: Strength of the decoupled weight decay.
        momentum: Decay rate of the matrices' momentum.
        matrices: Glob patterns of the parameters to orthogonalize instead of the hidden matrices. A leading "!"
            excludes, and the last match applies. If the first pattern excludes, the others modify the default choice.
            Vectors and the tables that the inputs index always use AdamW.
        iterations: Number of Newton-Schulz iterations. Fewer are faster, and leave small singular values below 1.

    Raises:
        ValueError: If a hyperparameter is out of range.

    Example:
        >>> Muon(0.02, matrices=("!dense_0/*",)).momentum
        0.95
    """

    weight_decay: float = field(default=0.01, kw_only=True, metadata=NON_NEGATIVE)
    momentum: float = field(default=0.95, kw_only=True, metadata=FRACTION)
    matrices: tuple[str, ...] = field(default=(), kw_only=True)
    iterations: int = field(default=5, kw_only=True, metadata=COUNT)

    # The number of stacked matrices in each orthogonalized parameter. It is None until `_bind` supplies the network.
    _depths = cast("Mapping[str, int] | None", None)  # not annotated, since it is no configuration key
    _outputs_first = frozenset[str]()
    # Each matrix is orthogonalized by one of these ranks. If None, every replica orthogonalizes all matrices, exactly.
    _ranks = cast("Ranks | None", None)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_patterns("matrices", "*/W")

    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        assert params.shape == grad.shape, (params.shape, grad.shape)
        self._prepare_step(grad, state, segments)(params, lr)

    def _prepare_step(self, grad: Array, state: State, segments: Sequence[Segment]) -> Callable[[Array, float], None]:
        """Orthogonalize the momentum, and return the function of (params, lr) that completes the step in place.

        Preparing may communicate, and changes no state, so a rank can continue from its state if another rank fails.
        """
        stacks = self.list_matrices([segment for segment in segments if segment.stop <= grad.size])
        bounds = np.cumsum([0, *(math.prod(stack.shape) for stack in stacks)])
        flat = np.zeros(bounds[-1], grad.dtype)
        directions = [flat[bounds[i] : bounds[i + 1]].reshape(stack.shape) for i, stack in enumerate(stacks)]
        ranks = self._ranks or Ranks()
        exact = self._ranks is None or grad.dtype == np.float64
        owners = iter(_assign_matrices([cost for stack in stacks for cost in stack.costs], ranks.size))
        for (at, shape), out in zip(stacks, directions, strict=True):
            g = grad[at.start : at.stop].reshape(shape)
            m = state["m"][at.start : at.stop].reshape(shape)
            for i in range(shape[0]):
                if next(owners) == ranks.rank:
                    # The Nesterov momentum, in terms of m before this step.
                    nesterov = g[i] * (1.0 - self.momentum**2)
                    nesterov += m[i] * self.momentum**2
                    out[i] = _orthogonalize(nesterov, self.eps, exact, self.iterations)
        if ranks.allreduce is not None and flat.size:
            ranks.allreduce(flat)
        return partial(self._complete_step, grad, state, segments, list(zip(stacks, directions, strict=True)))

    def _complete_step(
        self,
        grad: Array,
        state: State,
        segments: Sequence[Segment],
        directions: Sequence[tuple[MatrixStack, Array]],
        params: Array,
        lr: float,
    ) -> None:
        """Move the matrices in their orthogonalized `directions`, and the other parameters by AdamW, in place."""
        t = increment_step(state)
        lr = float(lr)
        slots = {name: state[name] for name in self.state_vector_names}
        groups = _group_params_by_decay_and_lr(self.other_rule, params.size, tuple(segments))
        done = 0
        for (at, shape), direction in directions:
            if done < at.start:
                before = _restrict_groups(groups, done, at.start)
                decay_and_update_weights(self.other_rule, params, grad, slots, before, lr, t)
            w, g, m, v = (vec[at.start : at.stop] for vec in (params, grad, slots["m"], slots["v"]))
            # The second moment is not used here. With it, AdamW can continue from this state, as in retraining.
            update_moments(m, v, g, np.empty_like(w), self.momentum, self.beta2)
            rate = lr * self.get_lr_multiplier(at)
            if self.weight_decay and not self.is_exempt_from_decay(at):
                w *= 1.0 - rate * self.weight_decay
            direction *= rate * UPDATE_RMS * math.sqrt(max(shape[1:]))
            w -= direction.reshape(-1)
            done = at.stop
        decay_and_update_weights(
            self.other_rule, params, grad, slots, _restrict_groups(groups, done, params.size), lr, t
        )

    def list_matrices(self, segments: Sequence[Segment]) -> list[MatrixStack]:
        """List the parameters to orthogonalize."""
        stacks = []
        for at in segments:
            size = at.stop - at.start
            if size and (depth := self._count_matrices(at)):
                rows = at.shape[0] if at.name in self._outputs_first else size // depth // at.shape[-1]
                stacks.append(MatrixStack(at, (depth, rows, size // depth // rows)))
        return stacks

    @cached_property
    def other_rule(self) -> AdamW:
        """The optimizer of the parameters that are not matrices.

        :meta private:
        """
        return AdamW(
            self.lr,
            self.beta1,
            self.beta2,
            self.eps,
            weight_decay=self.weight_decay,
            exclude=self.exclude,
            exclude_vectors=self.exclude_vectors,
            rates=self.rates,
        )

    def _bind(self, roles: Mapping[str, MatrixRole]) -> Muon:
        """Return an equal optimizer that knows the network's matrices. Raise ValueError if a pattern matches none."""
        for pattern in self.matrices:
            if not any(fnmatchcase(name, pattern.removeprefix("!")) for name in roles):
                raise InvalidValueError(
                    f"each pattern must match a matrix; got {pattern!r}. Choose from: {', '.join(roles) or 'none'}."
                )
        bound = copy.copy(self)
        depths = {name: role.depth for name, role in roles.items() if self._is_selected(name, role.hidden)}
        object.__setattr__(bound, "_depths", depths)
        object.__setattr__(bound, "_outputs_first", frozenset(name for name in depths if roles[name].outputs_first))
        return bound

    def divide_among(self, ranks: Ranks) -> Muon:
        """Return an equal optimizer that orthogonalizes only the matrices of one rank, in the parameters' dtype."""
        divided = copy.copy(self)
        object.__setattr__(divided, "_ranks", ranks)
        return divided

    def _count_matrices(self, segment: Segment) -> int:
        """Count the matrices to orthogonalize in a parameter. Without a network, any layer counts as hidden."""
        if self._depths is not None:
            return self._depths.get(segment.name, 0)
        return int(len(segment.shape) > 1 and self._is_selected(segment.name, is_weight_name(segment.name)))

    def _is_selected(self, name: str, hidden: bool) -> bool:
        for pattern in reversed(self.matrices):
            if fnmatchcase(name, pattern.removeprefix("!")):
                return not pattern.startswith("!")
        return hidden and (not self.matrices or self.matrices[0].startswith("!"))


def _assign_matrices(costs: Sequence[int], size: int) -> list[int]:
    """Return the rank of each matrix. From the costliest on, each goes to the one of `size` ranks with least work."""
    loads = [0] * min(size, len(costs))
    owners = [0] * len(costs)
    for i in sorted(range(len(costs)), key=lambda i: -costs[i]):
        owners[i] = loads.index(min(loads))
        loads[owners[i]] += costs[i]
    return owners


def is_weight_name(name: str) -> bool:
    """Return whether layers give this name to a matrix that multiplies their input or state."""
    return name.rpartition("/")[2] in ("W", "U", "Wq", "Wo")


def _restrict_groups(groups: ParameterGroups, start: int, stop: int) -> ParameterGroups:
    """Return the parts of the parameter groups that lie in the index range [start, stop)."""
    first = int(groups.bounds.searchsorted(start, side="right")) - 1
    last = int(groups.bounds.searchsorted(stop))
    bounds = groups.bounds[first : last + 1].copy()
    bounds[0] = start
    bounds[-1] = stop
    return ParameterGroups(bounds, groups.lr_multipliers[first:last], groups.weight_decays[first:last])


def _orthogonalize(matrix: Array, eps: float, exact: bool = True, iterations: int = 5) -> Array:
    """Move the singular values of a matrix close to 1 by Newton-Schulz iteration. Return a new matrix.

    Replicas must stay bitwise identical, but a BLAS adds in an order that depends on the CPU and the thread count. With
    `exact`, each operand is therefore a float64 that is rounded to a multiple of 2^-24, so each term is a multiple of
    2^-48. By the Cauchy-Schwarz inequality no partial sum exceeds the product of the operands' spectral norms, which is
    below 5, so it fits the 53 bits of a float64.
    """
    x = matrix.astype(np.float64) if exact else matrix.copy()
    round_in_place = _round_in_place if exact else np.asarray
    x /= max(norm(matrix.reshape(-1)), eps)
    tall = x.shape[0] > x.shape[1]
    for _ in range(iterations):
        round_in_place(x)
        gram = round_in_place(x.T @ x if tall else x @ x.T)
        factor = gram @ gram.T  # NumPy computes only half of a symmetric product
        factor *= QUINTIC
        gram *= CUBIC
        factor += gram
        factor.reshape(-1)[:: len(factor) + 1] += LINEAR
        round_in_place(factor)
        x = x @ factor if tall else factor @ x
    return round_in_place(x)


def _round_in_place(x: Array) -> Array:
    x += _ROUNDER
    x -= _ROUNDER
    return x
