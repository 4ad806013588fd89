"""Conversion of an exported ATen graph to steps.

The graph keeps composite operators such as `lstm` whole, and so also keeps in-place operators. Steps never modify a
value. An in-place operator therefore gives its tensor a new value, and the views of that tensor are taken again when
they are next read.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import keyword
import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch._dispatch.python import enable_python_dispatcher
from torch._guards import detect_fake_mode
from torch.fx import Node
from torch.fx.experimental.proxy_tensor import make_fx
from torch.fx.node import map_arg

from sparkdl.interop.torch.capture import ModuleSource, locate
from sparkdl.interop.torch.isolation import NARROW
from sparkdl.interop.torch.sizes import Sizes
from sparkdl.nn.operators.guards import ROWS
from sparkdl.nn.operators.program import DOUBLE, REFERENCE, Step
from sparkdl.nn.operators.registry import OPERATORS

RESHAPES = frozenset({
    "flatten", "ravel", "reshape", "reshape_as", "squeeze", "unflatten", "unsafe_view", "unsqueeze", "view", "view_as",
})  # fmt: skip
IDENTITIES = frozenset({"alias", "clone", "contiguous", "lift_fresh", "lift_fresh_copy", "positive", "requires_grad"})
COMPARISONS = frozenset({"eq", "ge", "gt", "le", "lt", "ne"})
CASTS = frozenset({"to", "to_copy", "type_as"})
SHAPE_ASSERTIONS = ("assert_scalar", "assert_tensor_metadata", "sym_constrain_range")
# Arguments that do not change values. The operators have no such parameters.
IGNORED = frozenset({
    "cudnn_enable", "cudnn_enabled", "device", "half_to_float", "implicit", "layout", "memory_format", "non_blocking",
    "out_int32", "pin_memory", "sorted", "sparse", "sparse_grad", "stable",
})  # fmt: skip
SIZE_OPERATORS = {
    "Add": "add", "FloorDiv": "floordiv", "Max": "sym_max", "Min": "sym_min", "Mod": "mod", "Mul": "mul", "Pow": "pow",
    "PythonMod": "mod",
}  # fmt: skip
WITH_STATISTICS = ("batch_norm", "instance_norm")
FIRST_OUTPUT_ONLY = ("adaptive_max_pool", "embedding_bag")
UNSUPPORTED = "unsupported"  # the operator of a step that is an error unless its result is unused
MAX_DECOMPOSITION_DEPTH = 6


class _UnsupportedCallError(Exception):
    """An operator exists, but not with these arguments."""


@dataclass
class Value:
    """A tensor's current reference. A view also knows how to take itself from a new value of its base."""

    reference: Any
    base: Value | None = None
    take: Callable[[Any], Any] = lambda reference: reference
    effect: str = "none"  # "moves" elements, "detaches" or "none"
    base_reference: Any = None

    def read(self) -> Any:
        """Return the reference, after repeating the view if its base has changed."""
        if self.base is not None and (current := self.base.read()) != self.base_reference:
            self.reference = self.take(current)
            self.base_reference = current
        return self.reference


def name_dtype(dtype: Any, own: Any = torch.float64) -> str:
    """Return the stored name of a PyTorch type, in a module whose parameters have the type `own`."""
    if dtype == torch.float64 != own:
        return DOUBLE
    return "float" if dtype.is_floating_point else str(dtype).removeprefix("torch.")


class Converter:
    """Collects the steps of one graph.

    Attributes:
        steps: The steps so far, including unused ones.
        nodes: The nodes that became steps, for the estimate of their cost.
        examples: A tensor without data for the result of each such node, by reference.
        locations: The source line of each result that the module itself computes, by reference.
        roots: The references to the batch size and to the lengths, by their names in `Sizes`.
    """

    def __init__(self, source: ModuleSource, sizes: Sizes) -> None:
        self.steps: list[Step] = []
        self.nodes: list[Any] = []
        self.examples: dict[str, Any] = {}
        self.locations: dict[str, str] = {}
        self.roots = {ROWS: self.emit("sym_size", REFERENCE + source.inputs[0].name, 0)}
        for x in source.inputs:
            if x.varying_axis is not None and x.length_of == x.name:
                self.roots[x.name] = self.emit("sym_size", REFERENCE + x.name, x.varying_axis + 1)
        self._sizes = sizes
        self._dtype = source.like.dtype
        self._has_labels = bool(source.call.labels)
        self._depth = 0
        self._location = ""

    def emit(self, name: str, *args: Any) -> str:
        """Add a step, and return the reference to its result."""
        self.steps.append(Step(f"{name}:{len(self.steps)}", name, args))
        return REFERENCE + self.steps[-1].name

    def convert_graph(self, module: Any, inputs: Sequence[Value]) -> Any:
        """Convert the nodes of an FX module, given a value for each placeholder. Return the values of its outputs."""
        placeholders = [node for node in module.graph.nodes if node.op == "placeholder"]
        values: dict[Any, Any] = dict(zip(placeholders, inputs, strict=True))
        for node in module.graph.nodes:
            if not self._depth:
                self._location = locate(node.meta.get("stack_trace"))
            if node.op == "get_attr":
                values[node] = self._convert_attribute(operator.attrgetter(node.target)(module))
            elif node.op == "call_function":
                values[node] = self._convert_call(node, values)
                self._describe_result(node, values[node])
            elif node.op == "output":
                return map_arg(node.args[0], values.__getitem__)
        raise AssertionError("An FX graph ends in an output node.")

    def broadcast_to_rows(self, reference: str) -> str:
        """Repeat a scalar for each row of the batch."""
        return self.emit("expand", reference, (self.roots[ROWS],))

    def _describe_result(self, node: Any, value: Any) -> None:
        if isinstance(value, Value) and isinstance(example := node.meta.get("val"), torch.Tensor):
            self.examples.setdefault(value.read(), example)
            if not self._depth:
                self.locations.setdefault(value.read(), self._location)

    def _name_dtype(self, dtype: Any) -> str:
        return name_dtype(dtype, self._dtype)

    def _convert_attribute(self, attribute: Any) -> Any:
        if isinstance(attribute, torch.Tensor):
            return Value(self._reject("a constant inside a decomposed operator"))
        return attribute

    def _reject(self, subject: str, inputs: Sequence[Any] = ()) -> str:
        return self.emit(UNSUPPORTED, subject, self._location, *(x.read() for x in inputs if isinstance(x, Value)))

    def _convert_call(self, node: Any, values: dict[Any, Any]) -> Any:
        if node.target is operator.getitem:
            return self._convert_item(node, values[node.args[0]])
        if isinstance(node.target, torch._ops.OpOverload):
            return self._convert_operator(node, values)
        name = getattr(node.target, "__name__", str(node.target))
        if name in ("wrap_with_set_grad_enabled", "wrap_with_autocast"):
            return self._inline_block(node, values, has_gradient=name == "wrap_with_autocast" or node.args[0])
        if f"size_{name}" in OPERATORS:
            return Value(self.emit(f"size_{name}", *self._encode(node.args, values)))
        return Value(self._reject(name))

    def _convert_item(self, node: Any, source: Any) -> Any:
        index = node.args[1]
        if not isinstance(source, Value):
            return source[index]
        if index and name_operator(node.args[0].target).startswith(FIRST_OUTPUT_ONLY):
            return Value(self._reject(f"the indices that {node.args[0].target} returns"))

        def take(reference: Any) -> str:
            return self.emit("getitem", reference, index)

        return Value(take(source.read())) if source.base is None else self._view(source, take, "moves")

    def _inline_block(self, node: Any, values: dict[Any, Any], has_gradient: bool) -> Any:
        """Convert a block such as `with torch.no_grad()`, which is a separate FX module."""
        block, *inputs = (values[arg] for arg in node.args if isinstance(arg, Node))
        if not has_gradient:
            inputs = [self._view(x, functools.partial(self.emit, "detach"), "detaches") for x in inputs]
        return self.convert_graph(block, inputs)

    def _view(self, base: Value, take: Callable[[Any], Any], effect: str) -> Value:
        return Value(take(base.read()), base, take, effect, base.read())

    def _convert_operator(self, node: Any, values: dict[Any, Any]) -> Any:
        name = name_operator(node.target)
        if name.startswith(SHAPE_ASSERTIONS):
            return None
        if name == "sym_size" and self._has_labels:  # the network must not read a size from the labels
            with contextlib.suppress(_UnsupportedCallError):
                return Value(self._encode_size(node.meta["val"].node.expr))
        first, *others = node.target._schema.arguments
        try:
            if any(argument.is_out and argument.name != "out" for argument in others):
                raise _UnsupportedCallError(f"{node.target}, with out=")
            call = self._prepare_call(node, name, values)
        except _UnsupportedCallError as error:
            if (result := self._decompose(node, values)) is not None:
                return result
            result = self._reject(str(error), [values[source] for source in node.all_input_nodes])
            for argument, given in zip([first, *others], node.args, strict=False):
                if argument.is_write and isinstance(given, Node):
                    self._write(values[given], result)
            return Value(result)
        self.nodes.append(node)
        source = node.args[0] if node.args else node.kwargs[first.name]
        is_pure = not node.target._schema.is_mutable or torch.Tag.inplace_view in node.target.tags
        if isinstance(source, Node) and is_pure and _is_view(node, source):
            effect = "none" if name in {*IDENTITIES, *CASTS, "dropout", "feature_dropout"} else "moves"
            return self._view(values[source], call, "detaches" if name == "detach" else effect)
        result = call(self._encode(source, values))
        if name in WITH_STATISTICS:
            if node.args[5] and node.args[3] is not None:
                self._write(values[node.args[3]], self.emit("getitem", result, 1))
                self._write(values[node.args[4]], self.emit("getitem", result, 2))
            return Value(self.emit("getitem", result, 0))
        result = self._match_precision(node, result)
        if (target := node.kwargs.get("out", source if first.is_write else None)) is not None:
            if (dtype := self._name_dtype(node.meta["val"].dtype)) != "float" or name in COMPARISONS:
                result = self.emit("to", result, dtype)
            self._write(values[target], result)
            return values[target]
        return Value(result)

    def _match_precision(self, node: Any, reference: str) -> str:
        """Give a result its precision in PyTorch, where that is not the one that the interpreter would choose."""
        own, *given = (getattr(each.meta.get("val"), "dtype", None) for each in (node, *node.all_input_nodes))
        if own == torch.float64 != self._dtype:
            return self.emit("to", reference, DOUBLE)
        if own is not None and own.is_floating_point and torch.float64 in given and self._dtype != torch.float64:
            reference = self.emit("to", reference, "float")
        return self.emit("round_to", reference, str(own).removeprefix("torch.")) if own in NARROW else reference

    def _write(self, target: Value, reference: str) -> None:
        """Give a tensor a new value. For a view, put the elements into the tensor that owns the memory."""
        views = []
        owner = target
        while owner.base is not None:
            views.append(owner)
            owner = owner.base
        if takes := [view.take for view in reversed(views) if view.effect == "moves"]:
            positions = self.emit("number_elements", owner.reference)
            for take in takes:
                positions = take(positions)
            reference = self.emit("put", owner.reference, positions, reference)
        if any(view.effect == "detaches" for view in views):
            reference = self.emit("replace_values", owner.reference, reference)
        owner.reference = reference

    def _prepare_call(self, node: Any, name: str, values: dict[Any, Any]) -> Callable[[Any], Any]:
        """Return a function that adds the node's step, given the reference to its first argument."""
        result = node.meta.get("val")
        if isinstance(result, torch.Tensor) and (result.is_complex() or result.is_sparse):
            raise _UnsupportedCallError(f"{node.target}, with a complex or sparse result")
        if name in IDENTITIES:
            return lambda x: x
        if name in RESHAPES:
            shape = self._encode_shape(result.shape)
            return lambda x: self.emit("reshape", x, shape)
        if name in CASTS:
            return lambda x: self.emit("to", x, self._name_dtype(result.dtype))
        if name not in OPERATORS or node.target.namespace not in ("aten", "sparkdl"):
            raise _UnsupportedCallError(str(node.target))
        args, dtype = _bind_arguments(node, name)
        encoded = self._encode(args, values)
        if dtype is not None:
            return lambda x: self.emit(name, self.emit("to", x, self._name_dtype(dtype)), *encoded)
        return lambda x: self.emit(name, x, *encoded)

    def _encode_shape(self, shape: Sequence[Any]) -> tuple[Any, ...]:
        sizes = [n.node.expr if isinstance(n, torch.SymInt) else n for n in shape]
        sizes = [n if getattr(n, "free_symbols", None) else int(n) for n in sizes]
        if sum(not isinstance(n, int) for n in sizes) == 1 and 0 not in sizes:
            return tuple(n if isinstance(n, int) else -1 for n in sizes)
        return tuple(map(self._encode_size, sizes))

    def _encode_size(self, size: Any) -> Any:
        """Compute a symbolic length from the batch size and the lengths of the inputs."""
        if isinstance(size, int) or size.is_Integer:
            return int(size)
        if size.is_Symbol and size.name.startswith("s"):
            return self.roots[self._sizes.names.get(size, ROWS)]
        if (name := SIZE_OPERATORS.get(type(size).__name__)) is None:
            raise _UnsupportedCallError(f"a reshape to the length {size}")
        return functools.reduce(functools.partial(self.emit, f"size_{name}"), map(self._encode_size, size.args))

    def _encode(self, arg: Any, values: dict[Any, Any]) -> Any:
        if isinstance(arg, Node):
            return values[arg].read()
        if isinstance(arg, tuple | list):
            return tuple(self._encode(item, values) for item in arg)
        if isinstance(arg, torch.dtype):
            return self._name_dtype(arg)
        if isinstance(arg, float) and not math.isfinite(arg):
            return str(arg)
        if not isinstance(arg, bool | int | float | str | None):
            raise _UnsupportedCallError(f"the argument {arg!r}")
        return arg

    def _decompose(self, node: Any, values: dict[Any, Any]) -> Any:
        """Convert an operator through PyTorch's definition in simpler operators. Return None if that fails."""
        sources = node.all_input_nodes
        examples = [source.meta.get("val") for source in sources]
        # Tracing after dispatch expands a composite operator. Before dispatch, the parts of a definition stay whole.
        is_composite = node.target._can_decompose()
        definition = node.target if is_composite else torch._decomp.decomposition_table.get(node.target)
        if definition is None or self._depth >= MAX_DECOMPOSITION_DEPTH or detect_fake_mode(examples) is None:
            return None

        def call(*inputs: Any) -> Any:
            args, kwargs = map_arg((node.args, node.kwargs), dict(zip(sources, inputs, strict=True)).__getitem__)
            result = definition(*args, **kwargs)
            return list(result) if isinstance(result, tuple) else result  # a named tuple would become a node

        try:
            with detect_fake_mode(examples), enable_python_dispatcher(), torch.no_grad():
                module = make_fx(call, pre_dispatch=not is_composite)(*examples)
        except Exception:  # the caller reports the operator as unsupported
            return None
        first = len(self.steps)
        self._depth += 1
        result = self.convert_graph(module, [values[source] for source in sources])
        self._depth -= 1
        # The user knows the operator, and not the parts of its definition.
        for i, step in enumerate(self.steps[first:], first):
            if step.operator == UNSUPPORTED:
                self.steps[i] = Step(step.name, UNSUPPORTED, (str(node.target), *step.args[1:]))
        return result


def name_operator(target: Any) -> str:
    """Return the name that all overloads of an operator and its in-place form share, such as "add" for `aten.add_`."""
    name = str(getattr(target, "_opname", ""))
    return name.strip("_").removeprefix("i") if name in ("__iand__", "__ior__", "__ixor__") else name.strip("_")


def _is_view(node: Any, source: Any) -> bool:
    result = node.meta.get("val")
    part = result[0] if isinstance(result, tuple | list) and result else result
    base = source.meta.get("val")
    return isinstance(part, torch.Tensor) and isinstance(base, torch.Tensor) and torch._C._is_alias_of(part, base)


def _bind_arguments(node: Any, name: str) -> tuple[list[Any], Any]:
    """List a node's arguments after the first, in the operator's order. Also return a type to convert the first to."""
    schema = node.target._schema.arguments
    defaults = {arg.name: arg.default_value for arg in schema[1:]}
    given = defaults | dict(zip(defaults, node.args[1:], strict=False)) | dict(node.kwargs)
    _check_arguments(name, given)
    signature = inspect.signature(OPERATORS[name]).parameters.values()
    names = [p.name for p in signature if p.kind is not p.KEYWORD_ONLY][1:]
    keys = [n.removesuffix("_") if keyword.iskeyword(n[:-1]) else n for n in names]
    if name == "linalg_vector_norm" and given["ord"] == 2:
        given["ord"] = None  # the form that the checksums in checkpoints cover
    if "dtype" in keys:
        given["dtype"] = node.meta["val"].dtype
    for key in given.keys() - {*keys, *IGNORED, "dtype", "out", schema[0].name}:
        if given[key] != defaults[key] and (given[key], defaults[key]) != (False, None):
            raise _UnsupportedCallError(f"{node.target}, with {key}={given[key]!r}")
    return [given.get(key) for key in keys], None if "dtype" in keys or name == "randperm" else given.get("dtype")


def _check_arguments(name: str, given: dict[str, Any]) -> None:
    """Reject the forms of an operator that its implementation would misread."""
    if name == "lstm" and len({state.meta["val"].shape[-1] for state in given["hx"]}) > 1:
        raise _UnsupportedCallError("an LSTM with proj_size")
    if name == "one_hot" and given["num_classes"] < 0:
        raise _UnsupportedCallError("one_hot without num_classes")
    if name == "linalg_vector_norm" and given["ord"] in (0, 1, math.inf, -math.inf):  # they are defined without a root
        raise _UnsupportedCallError(f"a norm of the order {given['ord']}")
    if name == "where" and "other" not in given:
        raise _UnsupportedCallError("where with one argument")
