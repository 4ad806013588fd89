"""Reading a state dict that `torch.save` wrote, without running code from the file."""

from __future__ import annotations

import io
import pickle
from collections.abc import Mapping
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError, MissingDependencyError

TORCH_SUFFIXES = (".pt", ".pth")
CHECKPOINT_KEYS = ("state_dict", "model_state_dict", "model")  # where training scripts usually put the state dict
FIX = "Save it with torch.save(module.state_dict(), path)."


def read_state_dict(data: bytes) -> dict[str, Array]:
    """Return the tensors of a state dict, or of a checkpoint that holds one, as floating-point arrays.

    Raises:
        ValueError: If the file is damaged, or holds objects other than tensors and plain data.
        ImportError: If PyTorch is not installed.
    """
    try:
        import torch
    except ImportError as e:
        raise MissingDependencyError(f"Reading .pt and .pth files requires torch ({e}). Run pip install torch") from e
    try:
        state = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as e:
        raise InvalidValueError(f"the file must hold only tensors and plain data, since no code is run. {FIX}") from e
    except Exception as e:  # the type depends on the damage
        raise InvalidValueError(f"the file is damaged, or is no state dict ({type(e).__name__}). {FIX}") from e
    if isinstance(state, Mapping):
        state = next((state[key] for key in CHECKPOINT_KEYS if isinstance(state.get(key), Mapping)), state)
    entries = state.items() if isinstance(state, Mapping) else ()
    tensors = {name: value for name, value in entries if isinstance(value, torch.Tensor)}
    if not tensors:
        raise InvalidValueError(f"the file must map names to tensors; got a {type(state).__name__} without any. {FIX}")
    return {str(name): _to_array(name, tensor) for name, tensor in tensors.items()}


def _to_array(name: str, tensor: Any) -> Array:
    """Convert a tensor. Counters and masks become floats, as they are in a parameter vector."""
    if tensor.is_quantized or tensor.is_complex() or str(tensor.dtype) == "torch.int8":
        raise InvalidValueError(f"weights must be real and unquantized; {name} holds {tensor.dtype}.")
    is_narrow = tensor.is_floating_point() and tensor.element_size() < 8
    array: Array = (tensor.float() if is_narrow else tensor.double()).detach().numpy()
    return array
