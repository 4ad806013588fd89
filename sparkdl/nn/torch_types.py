"""Recognition of PyTorch's objects, without importing PyTorch."""

from __future__ import annotations

import sys

COUNTER_BUFFER = "counter_table:{}"  # the name of a value that a LightningModule computes from its counters


def is_torch_module(value: object) -> bool:
    """Return whether a value is a `torch.nn.Module`."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def is_lightning_module(value: object) -> bool:
    """Return whether a value is a `LightningModule` of either Lightning package."""
    bases = type(value).__mro__
    return is_torch_module(value) and any(c.__name__ == "LightningModule" and _is_from_lightning(c) for c in bases)


def list_overrides(module: object) -> list[str]:
    """List the methods that the classes of a `LightningModule` define, except for those of Lightning and PyTorch."""
    classes = (c for c in type(module).__mro__ if not _is_from_lightning(c) and not c.__module__.startswith("torch."))
    return list(dict.fromkeys(name for cls in classes for name, member in vars(cls).items() if callable(member)))


def _is_from_lightning(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("lightning", "lightning_fabric", "pytorch_lightning")
