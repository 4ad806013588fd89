"""A user's module in a fit: the search for the inputs that it takes, the check of its import, and its copies."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.interop.torch.assembly import (
    Imported,
    describe_source,
    import_module,
    reject_lost_behavior,
    train_only_outputs,
)
from sparkdl.interop.torch.calling import Arrangement, NoOwnLossError
from sparkdl.interop.torch.capture import BATCH_SIZE, UnsupportedModuleError, make_examples
from sparkdl.interop.torch.isolation import LOCK, Snapshot, isolate, start_training
from sparkdl.interop.torch.label_names import read_label_names, write_label_names
from sparkdl.interop.torch.losses import to_standard_loss
from sparkdl.interop.torch.rewrites import simplify_torch, widen_results
from sparkdl.interop.torch.splitting import Differences, Split
from sparkdl.interop.torch.verification import Subject, verify
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.losses.pixels import PerPixel
from sparkdl.nn.operators.packing import count_list_bytes
from sparkdl.nn.operators.program import Argument, iter_references

MAX_SUBSETS = 32  # of the inputs, for each kind of change
MAX_EXPORTS = 4
# The verification's steps, and their rows, by the most operations and weights that one row may involve.
EFFORTS = ((2e6, 3, 8), (2e8, 2, 2), (np.inf, 1, 2))
SMALL_BATCH_SIZES = (8, 4, 5)  # of the steps of the first effort
MIN_NORMALIZED_ROWS = 4  # BatchNorm has no gradient on two rows
MAX_ROWS = 24
VIEWS = ("clamp", "clone", "detach", "flatten", "permute", "reshape", "select", "squeeze", "to", "unsqueeze", "view")


class ImportedModule:
    """A PyTorch module together with the operator graph that was imported from it.

    Attributes:
        graph: The network.
        outputs: The structure of the module's return value, with tensors that hold no data.
        own_loss: The graph of the loss that the module computes from the labels, if it does.
        original: The user's module. For a `LightningModule`, the graph is that of an adapter.
        unused: What the import leaves out of a `LightningModule`, or None if it is treated as a plain module.
        is_announced: Whether a warning has listed the parts in `unused`.
        step: The `TrainingStep`, if the graph is that of a `training_step`.
        copy: A copy of the module at the time of the import, with zeros for the parameters that are trained.
        takes_channels_first: Whether the rows are images (H, W, C), which the module takes as (C, H, W).
        read_raw_rows: Returns the first rows (N, width) of the user's data if the fit rounds them, or else None.
        plain_net: The fit's network without size branches and buffer updates.
        label_names: The names that the module's configuration gives to its classes, if any.
        differences: How the results for a whole minibatch differ from those for its parts. Set by the verification.
    """

    def __init__(self, imported: Imported, outputs: Any) -> None:
        self.outputs = outputs
        self.own_loss = imported.loss
        trained = {key for v in imported.graph.variables if v.role == "parameter" for key in v.keys}
        self.original = getattr(imported.source.module, "lightning_module", imported.source.module)
        self.unused: list[str] | None = None
        self.is_announced = False
        self.step: Any = None
        self.copy = copy_module(self.original, omitted=trained)
        names = read_label_names(self.copy)
        self.label_names = names if imported.graph.outputs[0].shape[-1:] == (len(names),) else ()
        self.takes_channels_first = False
        self.read_raw_rows: Callable[[int], Array | None] = lambda count: None
        self.plain_net = imported.plain
        self.differences: Differences | None = None
        self._imported = imported
        self._function: Any = None
        self._is_verified = False

    @property
    def graph(self) -> OperatorGraph:
        """The network."""
        return self._imported.graph

    @property
    def is_double(self) -> bool:
        """Whether the module's parameters have the type float64."""
        return bool(self._imported.source.like.dtype == torch.float64)

    @property
    def final_activation(self) -> str | None:
        """The activation, "sigmoid" or "softmax", that turns the first output into probabilities, or None."""
        steps = {step.name: step for step in self._imported.programs[False].steps}
        step = steps.get(self.graph.outputs[0].name)
        activations = {"sigmoid": "sigmoid", "softmax": "softmax"}
        while step is not None and step.operator in (*VIEWS, "exp"):
            activations = {"log_softmax": "softmax"} if step.operator == "exp" else activations
            step = steps.get(next(iter_references(step.args)))
        return None if step is None else activations.get(step.operator.lstrip("_"))

    def attach_loss(self, given: Any, loss: Loss | None) -> None:
        """Note the user's loss and its conversion, and stop training what that loss does not reach."""
        if isinstance(loss, GraphLoss) and self.own_loss is None:
            self._function = given if given is not loss and to_standard_loss(given) is None else None
            if len(self.graph.outputs) > 1:
                self._imported = train_only_outputs(self._imported, loss.list_differentiated_outputs())
                self.plain_net = self._imported.plain

    def release_initial_values(self) -> None:
        """Free the weights that the network starts at, in place. It must not be initialized or verified afterwards."""
        for graph in (self.graph, self.plain_net):
            vars(graph)["_initial_values"].clear()

    def check_slices(self, measure_lists: Callable[[], Sequence[int]]) -> None:
        """Raise ConfigError if a slice such as `x[:, -20:]` would select padding in place of a list's elements.

        `measure_lists` returns the maximum length of each variable-length input.
        """
        if tails := self._imported.tails:
            names = [x.length_of for x in self.graph.inputs if x.varying_axis is not None]
            sizes = dict(sorted(zip(names, measure_lists(), strict=True)))  # the greatest of a shared length is last
            reject_lost_behavior(self.original, [why for guard, why in tails.items() if not guard.holds(sizes)])

    def verify(self, loss: Loss, read_rows: Callable[[int], tuple[Array, Array]], split: Split) -> None:
        """Compare the import with the module on the first rows (x, y) that `read_rows` returns, once.

        Raises:
            ConfigError: If they differ, or the loss is a sum.
        """
        if self._is_verified:
            return
        x, y = read_rows(MAX_ROWS)
        x = np.moveaxis(x, -1, 1) if self.takes_channels_first else x
        if isinstance(loss, PerPixel) and loss.takes_masks:
            y = loss.fill_unlabeled(y)
            loss = loss.loss
        cost = self.graph.estimate_cost(self.graph.in_shape)
        steps, rows = next(effort[1:] for effort in EFFORTS if cost.work + cost.parameters <= effort[0])
        is_small = steps == EFFORTS[0][1]
        rows = max(rows, MIN_NORMALIZED_ROWS) if self.graph.count_imported_batch_norms(()) else rows
        order = np.arange(len(x))
        if self.graph.pads_inputs and not is_small:  # the shortest rows of different lengths
            order = np.concatenate([np.unique(count_list_bytes(x), return_index=True)[1], order])
        indices = np.resize(order, (steps, max(2, min(rows, len(x)))))
        sizes = SMALL_BATCH_SIZES if is_small else [None] * steps
        batches = [(x[i[:size]], y[i[:size]]) for i, size in zip(indices, sizes, strict=True)]
        subject = Subject(self._imported, loss, self._function, split, self.read_raw_rows)
        self.differences = verify(subject, batches, is_small)
        self._is_verified = True


def copy_module(module: Any, *, omitted: Collection[str] = ()) -> Any:
    """Deep-copy a module, including one that keeps computed tensors as attributes, as `weight_norm` does.

    The parameters named in `omitted` become zeros that take no memory until the result is copied again.
    """
    with LOCK:
        values = tree_leaves([vars(part) for part in module.modules()])
        copies = {id(v): v.detach().clone() for v in values if isinstance(v, torch.Tensor) and not v.is_leaf}
        for name, p in module.named_parameters():
            if name in omitted and type(p) is torch.nn.Parameter and p.is_contiguous():
                copies[id(p)] = torch.nn.Parameter(p.new_zeros(()).expand(p.shape), p.requires_grad)
        return copy.deepcopy(module, copies)


def load_trained_state(
    module: Any, state: Mapping[str, Any], unsaved: Mapping[str, Array], *, labels: Sequence[Any] = ()
) -> Any:
    """Return a copy of a module in evaluation mode, with a state dict, the buffers that it omits, and the `labels`.

    Raises:
        ConfigError: If the module has other parameters.
    """
    trained = copy_module(module)
    start_training(trained)  # the state is that of training, in which adapters are not merged
    extra = {name: value for name, value in trained.state_dict().items() if name.endswith("_extra_state")}
    try:
        trained.load_state_dict({**extra, **state})
    except RuntimeError as e:
        raise ConfigError(f"The module must have the architecture that was trained. {e}") from e
    for name, buffer in trained.named_buffers(remove_duplicate=False):
        if name in unsaved:
            buffer.copy_(torch.tensor(unsaved[name]))
    write_label_names(trained, labels)
    trained.eval()
    return trained


def to_tensors(state: Mapping[str, Array]) -> dict[str, Any]:
    """Convert a state dict of arrays to tensors that share their memory."""
    return {name: torch.from_numpy(array) for name, array in state.items()}


def import_for_inputs(module: Any, arrangements: Sequence[Arrangement], fixed: Collection[str]) -> ImportedModule:
    """Import a module with the first inputs that it accepts.

    Each arrangement is also tried with scalars as columns (N, 1), and with integers as floats or the reverse, except
    for the inputs named in `fixed`. Exporting is slow and checks few types, so the module is called first.

    Raises:
        NoOwnLossError: If the arrangements pass labels, and the module returns no loss.
    """
    errors: list[InvalidValueError] = []
    candidates = (Arrangement(inputs, call) for given, call in arrangements for inputs in _vary(given, fixed))
    while len(errors) < MAX_EXPORTS and (found := _find_accepted(module, candidates)) is not None:
        try:
            return ImportedModule(import_module(module, found[0]), found[1])
        except UnsupportedModuleError:
            raise
        except InvalidValueError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    try:
        imported = import_module(module, arrangements[0])  # its error has the user's source line
    except InvalidValueError as error:
        if arrangements[0].call.labels in ((), ("labels",)):
            raise
        raise NoOwnLossError from error  # the argument may have the name of the label column by chance
    tensors = tuple(torch.zeros(()).expand(BATCH_SIZE, *y.shape) for y in imported.graph.outputs)
    return ImportedModule(imported, tensors if len(tensors) > 1 else tensors[0])


def _find_accepted(module: Any, candidates: Iterator[Arrangement]) -> tuple[Arrangement, Any] | None:
    """Return the next candidate that the module runs on, and its outputs without their data."""
    sources = ((each, describe_source(module, each)) for each in candidates)
    if (first := next(sources, None)) is None:
        return None
    like, was_narrow = first[1].like, first[1].was_narrow
    with isolate(module), simplify_torch(), torch.no_grad(), widen_results(was_narrow):
        module.eval()
        snapshot = Snapshot(module)
        for candidate in itertools.chain(first[:1], candidates):
            # Two rows of scalars would broadcast against other axes by chance. Arrays may have large outputs.
            rows = 2 if all(x.shape for x in candidate.inputs) else BATCH_SIZE
            try:
                result = candidate.call.run(module, make_examples(candidate.inputs, like, rows))
            except Exception:  # the user's code may raise anything
                snapshot.restore()
                continue
            candidate.call.list_outputs(result)  # raises NoOwnLossError
            return candidate, tree_map_only(torch.Tensor, lambda y: y.new_zeros(()).expand(y.shape), result)
    return None


def _vary(inputs: Sequence[Argument], fixed: Collection[str]) -> Iterator[list[Argument]]:
    free = [x for x in inputs if x.name not in fixed]
    scalars = [x for x in free if not x.shape]
    for retyped in _list_subsets(free, [x for x in free if x.dtype != "float"]):
        typed = [replace(x, dtype="int64" if x.dtype == "float" else "float") if x in retyped else x for x in inputs]
        floats = [old for old, new in zip(inputs, typed, strict=True) if old in scalars and new.dtype == "float"]
        for widened in _list_subsets(scalars, floats):
            yield [replace(new, shape=(1,)) if old in widened else new for old, new in zip(inputs, typed, strict=True)]


def _list_subsets(items: Sequence[Argument], likely: Sequence[Argument]) -> list[tuple[Argument, ...]]:
    """List the smallest subsets, followed by a likely one and the whole set."""
    subsets = (subset for size in range(len(items) + 1) for subset in itertools.combinations(items, size))
    return list(dict.fromkeys([*itertools.islice(subsets, MAX_SUBSETS), tuple(likely), tuple(items)]))
