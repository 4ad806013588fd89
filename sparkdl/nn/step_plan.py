"""The parts of a forward and backward pass that are the same in every training step.

A plan replays structure, not recorded NumPy calls, because a layer may branch on its data and the last minibatch has
another size.
"""

from __future__ import annotations

from typing import Any, Protocol, cast

from sparkdl._base.typing import Array
from sparkdl.nn.gradients import Gradients
from sparkdl.nn.param_tree import ParamTree


class _Layout(Protocol):
    def view_by_layer(self, vec: Array, /) -> Any: ...


class StepPlan:
    """The parameter views and gradient accumulators of one parameter vector and one gradient vector.

    The vectors are updated in place, so a worker can replay one plan in every step. Whatever a layer derives from the
    views through `memoize` is kept with the plan.
    """

    def __init__(self, layout: _Layout, params: Array, grad: Array) -> None:
        self._sources = (layout, params, grad)
        self.p = layout.view_by_layer(params)
        self._g = Gradients(layout.view_by_layer(grad))
        self._is_replayed = False

    def serves(self, layout: _Layout, params: Array, grad: Array | None = None) -> bool:
        """Return whether the plan was built for these same objects, by identity. A forward pass omits `grad`."""
        own_layout, own_params, own_grad = self._sources
        return layout is own_layout and params is own_params and (grad is None or grad is own_grad)

    def try_reuse(self, layout: _Layout, params: Array, grad: Array) -> bool:
        """Return whether the plan fits this layout and these vectors. The first reuse enables memoization."""
        if not self.serves(layout, params, grad):
            return False
        if not self._is_replayed:
            _enable_memo(cast(ParamTree, self.p))
            _enable_memo(self._g)
            self._is_replayed = True
        return True

    def start_backward(self, overwrite: bool) -> Gradients:
        """Return the accumulators of a backward pass that overwrites the gradient vector, or else adds to it."""
        for accumulator in self._g._lazy:
            accumulator.empty = overwrite
        return self._g


def _enable_memo(tree: ParamTree | Gradients) -> None:
    tree._memo = {}
    for child in tree.places.values() if isinstance(tree, Gradients) else tree.values():
        if isinstance(child, ParamTree | Gradients):
            _enable_memo(child)
