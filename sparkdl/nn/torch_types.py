"""Recognition of PyTorch's objects, without importing PyTorch."""

from __future__ import annotations

import sys


def is_torch_module(value: object) -> bool:
    """Return whether a value is a `torch.nn.Module`."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)
