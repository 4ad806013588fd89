"""The entry point of the PyTorch importer."""

from __future__ import annotations

from typing import Any

from sparkdl.errors import InvalidTypeError
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.torch_types import is_torch_module


def from_torch(module: Any, *examples: Any) -> OperatorGraph:
    """Import a PyTorch module as a network that trains and predicts without PyTorch.

    The module is captured with `torch.export` in training and in evaluation mode, and is not modified. If the module is
    in training mode, its submodules that are in evaluation mode stay there. An override of `train()` or `eval()`
    applies; if it merges an adapter, the trained model's `state_dict()` has the unmerged weights. Parameters that get
    no gradient, as under `no_grad`, are frozen. Non-persistent buffers are updated and saved.

    Args:
        module: A `torch.nn.Module` that returns one tensor, or a tuple, list or dict of tensors.
        *examples: One batch (N, ...) for each argument of `forward`, as a tensor or an array. Only the shapes and the
            types matter.

    Returns:
        The network. Its parameters have the names of the module's `state_dict`, and start at the module's values.

    Raises:
        TypeError: If `module` is not a PyTorch module, or there are no examples.
        ValueError: If the module uses an unsupported operator, or control flow that depends on the data.
    """
    if not is_torch_module(module) or not examples:
        raise InvalidTypeError(
            f"from_torch takes a torch.nn.Module and example inputs; got a {type(module).__name__} and {len(examples)} "
            "inputs. Write from_torch(module, x), with one batch for each argument of forward."
        )
    from sparkdl.interop.torch.assembly import import_for_examples

    return import_for_examples(module, examples)
