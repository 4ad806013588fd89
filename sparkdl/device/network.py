"""A model's forward and backward pass on a device, between flat vectors of parameters and of gradient sums."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.inputs import Inputs
from sparkdl.device import forward_passes  # noqa: F401 - it fills the tables of `lowering`
from sparkdl.device.lowering import LossSums, run_layer, run_loss
from sparkdl.device.passes import HALVES, Pass, Rows, upload
from sparkdl.nn.layer import Ctx
from sparkdl.nn.model import Model
from sparkdl.nn.param_tree import ParamTree
from sparkdl.optim.muon import is_weight_name

DeviceObjective = Callable[[Tensor, Tensor, Tensor | None, Pass], LossSums]  # of outputs, targets and sample weights
ALIGNMENT = 4  # elements
MAX_ALIGNED = 1 << 23  # a larger parameter is an embedding table, whose lookups need no alignment


@dataclass
class DeviceNetwork:
    """A model on a device.

    Attributes:
        model: The network and its loss.
        device: Where it runs.
        dtype: The type of the parameters.
        is_bfloat16: Whether products round their operands to bfloat16. Sums and parameters keep `dtype`.
        constants: The frozen parameters, which are uploaded on first use.
        is_float16: Like `is_bfloat16`, for scoring. Its range is too narrow for gradients.
    """

    model: Model
    device: torch.device
    dtype: torch.dtype = torch.float32
    is_bfloat16: bool = False
    constants: dict[str, Tensor] = field(default_factory=dict)
    is_float16: bool = False

    @property
    def product_dtype(self) -> torch.dtype:
        """The type of the operands of products."""
        return torch.float16 if self.is_float16 else torch.bfloat16 if self.is_bfloat16 else self.dtype

    def start_pass(self, ctx: Ctx, **options: Any) -> Pass:
        """Create the state of a pass."""
        return Pass(self.device, self.dtype, ctx, **options)

    def bind(self, params: Tensor, *, requires_grad: bool = False) -> tuple[ParamTree, list[Tensor]]:
        """Return the parameters by layer, and those of the flat vector in its order.

        The matrices of products are rounded to bfloat16 together, which saves a kernel for each. Parameters at odd
        addresses are copied too, because the fastest kernels need aligned operands.
        """
        layout = self.model.layout
        views = params.detach().split([segment.stop - segment.start for segment in layout.segments])
        leaves = [view.view(segment.shape).detach() for segment, view in zip(layout.segments, views, strict=True)]
        rounded = [i for i, segment in enumerate(layout.segments) if self._is_rounded(segment.name)]
        odd = {i for i, s in enumerate(layout.segments) if s.start % ALIGNMENT and s.stop - s.start < MAX_ALIGNED}
        copies = {i: torch.empty_like(leaves[i], dtype=self.product_dtype) for i in rounded}
        if copies:
            torch._foreach_copy_(list(copies.values()), [leaves[i] for i in copies])
        if moved := sorted(odd.difference(rounded)):
            copies.update(zip(moved, torch._foreach_mul([leaves[i] for i in moved], 1), strict=True))
        leaves = [copies.get(i, leaf) for i, leaf in enumerate(leaves)]
        tree = ParamTree()
        for segment, leaf in zip(layout.segments, leaves, strict=True):
            leaf.requires_grad_(requires_grad and segment.trainable)
            parent = tree.set_by_path(segment.name, leaf)
            if not segment.trainable:
                parent.buffers |= {segment.name.rpartition("/")[2]}
        for name in layout.constants:
            tree.set_by_path(name, self._get_constant(name)).constants |= {name.rpartition("/")[2]}
        return tree, leaves

    def forward(self, p: ParamTree, x: Rows, c: Pass) -> Tensor:
        """Return the raw outputs. Floats have the parameters' type."""
        if isinstance(x, Tensor) and not isinstance(self.model.in_shape, Inputs):
            x = x.to(self.dtype)
        is_half = self.product_dtype in HALVES
        # A graph would freeze autocast's cache.
        with torch.autocast(self.device.type, self.product_dtype, cache_enabled=False) if is_half else nullcontext():
            z = run_layer(self.model.net, p, x, c)
        is_exact = getattr(self.model.net, "output_dtype", "") or not z.is_floating_point()
        return z if is_exact and z.dtype not in HALVES else z.to(self.dtype)

    def compute_gradient(
        self, params: Tensor, x: Rows, y: Tensor, w: Tensor | None, c: Pass, objective: DeviceObjective | None = None
    ) -> tuple[Tensor, LossSums, Tensor]:
        """Return the gradient and buffer sums (layout.size,), the sums of the loss, and the raw outputs."""
        p, leaves = self.bind(params, requires_grad=True)
        with torch.enable_grad():
            z = self.forward(p, x, c)
            loss, weight = run_loss(self.model.loss, z, y, w, c) if objective is None else objective(z, y, w, c)
        return self.backward(loss, None, leaves, len(x), c), (loss.detach(), weight.detach()), z.detach()

    def backward(self, z: Tensor, dz: Tensor | None, leaves: list[Tensor], rows: int, c: Pass) -> Tensor:
        """Backpropagate dz, and return the gradient sums followed by `rows` times the buffers' next values."""
        trained = [leaf for leaf in leaves if leaf.requires_grad]
        wanted = trained if c.anchor is None else [*trained, c.anchor]
        if z.requires_grad:
            # On this thread, because a layer on the host may depend on the thread's kernels and connections.
            with torch.autograd.set_multithreading_enabled(False):
                gradients = list(torch.autograd.grad(z, wanted, dz, materialize_grads=True))[: len(trained)]
        else:
            gradients = [torch.zeros_like(leaf) for leaf in trained]
        buffers = [c.buffers.get(id(leaf), leaf) for leaf in leaves[len(trained) :]]
        sums = _concatenate([*gradients, *buffers], self.dtype, self.device)
        if buffers:
            sums[self.model.layout.num_trainable :].mul_(rows)
        return sums

    def _is_rounded(self, name: str) -> bool:
        return self.product_dtype in HALVES and is_weight_name(name) and not self.model.net.is_imported

    def _get_constant(self, name: str) -> Tensor:
        if name not in self.constants:
            value = upload(np.asarray(self.model.layout.constants[name]), self.device)
            self.constants[name] = value.to(self.product_dtype if self._is_rounded(name) else self.dtype)
        return self.constants[name]


def _concatenate(parts: list[Tensor], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Join tensors of mixed types into one flat vector, with a few kernels."""
    flat = torch.empty(sum(part.numel() for part in parts), dtype=dtype, device=device)
    places = flat.split([part.numel() for part in parts])
    for kind in {part.dtype for part in parts}:
        pairs = [(place, part.reshape(-1)) for place, part in zip(places, parts, strict=True) if part.dtype == kind]
        torch._foreach_copy_(*map(list, zip(*pairs, strict=True)))
    return flat
