"""Candidate calls of a `LightningModule`'s `predict_step` or `forward` with the feature columns."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_map

from sparkdl.interop.torch.calling import list_tensors
from sparkdl.interop.torch.lightning.trainer import share_attributes
from sparkdl.nn.torch_types import list_overrides

Columns = Mapping[str, Any]
BATCH_HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")


def build_adapter(module: Any, view: Any, spec: Any, run: Callable[[Columns, Any], Any]) -> Any:
    """Return an `nn.Module` that shares the state of `module`, and whose `forward` calls `run(features, labels)`.

    `features` is a dict of tensors by name.
    """
    name = spec.features[0] if len(spec.features) == 1 else "features"

    def take_columns(_: Any, batch: Any, labels: Any = None) -> Any:
        return run(batch if isinstance(batch, dict) else {name: batch}, labels)

    def take_groups(_: Any, *, labels: Any = None, **batch: Any) -> Any:
        return run(batch, labels)

    forward = take_groups if spec.arguments else take_columns
    # The module's forward hooks belong to its own `forward`, so `__call__` skips them.
    members = {"forward": forward, "__call__": forward, "lightning_module": property(lambda _: module)}
    members |= {"train": view.train} if "train" in list_overrides(module) else {}
    return share_attributes(module, torch.nn.Module, members)


def count_rows(columns: Columns) -> Any:
    """Return the batch size."""
    return list_tensors(dict(columns))[0].shape[0]


def list_batches(columns: Columns, labels: Any = None, names: tuple[str, ...] = ()) -> list[Any]:
    """List the batch structures, such as [x, y] or a dict, in which a DataLoader might yield the features and labels.

    `names` holds the names of the label columns.
    """
    features = list(columns.values())
    if labels is None:  # a list comes first, because `batch[0]` would also run on a tensor
        return [features, dict(columns), *features[: len(features) == 1]]
    named = dict(zip(names, labels.unbind(1) if len(names) > 1 else [labels], strict=False))
    batches = [[*features, labels], {**columns, **named}, {**columns, "labels": labels}, [dict(columns), labels]]
    batches += [[features, labels]] if len(features) > 1 else []
    return batches + ([[*features, *named.values()]] if len(names) > 1 else [])


def call_step(step: Callable[..., Any], batch: Any, index: int = 0) -> Any:
    """Call a step with a batch, and with the indices of the batch and the data loader if it requires them."""
    parameters = inspect.signature(step).parameters.values()
    required = sum(p.default is p.empty and p.kind is not p.VAR_KEYWORD for p in parameters)
    return step(*(batch, index, 0)[: max(required, 1)])


def list_batch_hooks(module: Any) -> list[str]:
    """List the module's own hooks that transform a batch, in the order of their calls."""
    return [name for name in BATCH_HOOKS if name in list_overrides(module) and getattr(module, name)]


def transfer_batch(view: Any, batch: Any, is_predicting: bool) -> Any:
    """Return a batch as a step receives it, after the module's hooks."""
    view.trainer.predicting = is_predicting
    view.trainer.training = view.training and not is_predicting
    view.trainer.validating = view.trainer.evaluating = not (view.training or is_predicting)
    for name in list_batch_hooks(view):
        batch = tree_map(lambda x: x.clone() if isinstance(x, torch.Tensor) else x, batch)  # a hook may work in place
        batch = getattr(view, name)(batch, *([view.device] if name == "transfer_batch_to_device" else []), 0)
    return batch


def _list_unlabelled_batches(view: Any, columns: Columns) -> list[Any]:
    """List the batch structures to try for a prediction. Those that include labels get zeros as labels."""
    plain = list_batches(columns)
    labelled = list_batches(columns, torch.zeros(count_rows(columns), dtype=torch.int64))
    return plain[:2] + labelled + plain[2:] if list_batch_hooks(view) else plain + labelled


def list_predict_steps(view: Any, columns: Columns) -> list[Callable[[], Any]]:
    """Return one candidate call of `predict_step` per batch structure."""

    def predict(batch: Any) -> Any:
        return call_step(view.predict_step, transfer_batch(view, batch, is_predicting=True))

    return [partial(predict, batch) for batch in _list_unlabelled_batches(view, columns)]


def list_forward_calls(view: Any, columns: Columns) -> list[Callable[[], Any]]:
    """Return candidate calls of `forward`, one for each combination of batch structure and calling convention."""
    ways: list[Callable[[Columns, list[Any]], Any]] = [
        lambda named, _: view(**named),
        lambda _, xs: view(*xs),
        lambda named, _: view(named),
        lambda _, xs: view(xs[0].view(xs[0].size(0), -1), *xs[1:]),
    ]

    def predict(way: Any, batch: Any) -> Any:
        batch = transfer_batch(view, batch, is_predicting=True)
        xs = [batch[name] for name in columns] if isinstance(batch, Mapping) else list_tensors(batch)[: len(columns)]
        return way(dict(zip(columns, xs, strict=True)), xs)

    batches = _list_unlabelled_batches(view, columns) if list_batch_hooks(view) else [dict(columns)]
    return [partial(predict, way, batch) for batch in batches for way in ways]
