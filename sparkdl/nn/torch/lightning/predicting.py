"""Candidate calls of a `LightningModule`'s `predict_step` or `forward` with the feature columns."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from sparkdl.nn.torch.calling import list_tensors
from sparkdl.nn.torch.lightning.trainer import share_attributes
from sparkdl.nn.torch_types import list_overrides

Columns = Mapping[str, Any]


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


def list_predict_steps(view: Any, columns: Columns) -> list[Callable[[], Any]]:
    """Return one candidate call of `predict_step` per batch structure. Structures with labels get zeros as labels."""
    batches = list_batches(columns) + list_batches(columns, torch.zeros(count_rows(columns), dtype=torch.int64))
    return [partial(call_step, view.predict_step, batch) for batch in batches]


def list_forward_calls(view: Any, columns: Columns) -> list[Callable[[], Any]]:
    """Return candidate calls of `forward`, one per way to pass the columns. The last one flattens the first input."""
    x, *others = columns.values()
    calls: list[Callable[[], Any]] = [partial(view, **columns), partial(view, x, *others), partial(view, dict(columns))]
    return [*calls, lambda: view(x.view(x.size(0), -1), *others)]
