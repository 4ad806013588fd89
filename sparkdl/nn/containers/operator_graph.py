"""A network as a sequence of tensor operators over named parameters, as importers produce."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Self

import numpy as np

from sparkdl._base.inputs import Input, Inputs, concatenate_padded
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec
from sparkdl.nn.operators import guards
from sparkdl.nn.operators.buffers import HIGH, propose_buffer, read_buffer, store_buffer
from sparkdl.nn.operators.guards import Branch
from sparkdl.nn.operators.linear import build_conv2d
from sparkdl.nn.operators.lookups import ROWS, Lookup, LookupTracer, bypass_arithmetic, list_index_names
from sparkdl.nn.operators.packing import (
    count_columns,
    divide_rows,
    group_rows,
    infer_joined_shape,
    join_outputs,
    measure_cells,
    split_inputs,
)
from sparkdl.nn.operators.patterns import replace_patterns
from sparkdl.nn.operators.program import (
    REFERENCE,
    Argument,
    Interpreter,
    Step,
    Variable,
    iter_references,
    remove_unused_steps,
)
from sparkdl.nn.operators.registry import Run

UPDATE = "new:"  # a step named "new:x" computes the next value of the buffer x
DENSE = {"linear": "dense", "conv2d": "dense_conv2d"}  # the operators for weights with the outputs last
PAIRING = ("scaled_dot_product_attention", "matmul", "bmm", "baddbmm", "einsum")  # may relate all positions of a list
INDEX_TYPES = ("int64", "int32", "float", "double")  # of inputs that can hold the number of any row of a reduced table
NORMALIZATIONS = ("batch_norm", "instance_norm")  # their arguments 3 and 5 are the running mean and the mode


@dataclass(frozen=True, repr=False)
class OperatorGraph(Layer):
    """An imported network, which runs tensor operators on named parameters and is differentiated automatically.

    `from_torch` creates such a network. Parameters keep the names and the shapes of the source model, and start at its
    values. Several inputs, and several outputs, are flattened and concatenated as in `Graph`.

    Args:
        inputs: The name, sample shape and type of each input.
        outputs: The name, sample shape and type of each output.
        variables: The parameters, buffers and constants.
        steps: The operator calls in evaluation mode.
        training_steps: The operator calls in training mode, if they differ.
        cost: Three counts per sample: multiply-adds, total operations, and activation values moved.
        branches: The size conditions and alternative steps, for each mode (training or evaluation) in which the source
            model branches on tensor sizes. A mode's first branch holds the conditions for its default steps.
        groups_by_length: Whether a prediction runs the rows of each length separately, so that no list is padded.
        scores_alone: Whether a prediction runs each row separately, because the network mixes the rows of a batch.
        output_dtype: The type of the outputs, if it is not that of the parameters. "float64" keeps integers exact.
    """

    inputs: Sequence[Argument]
    outputs: Sequence[Argument]
    variables: Sequence[Variable]
    steps: Sequence[Step]
    training_steps: Sequence[Step] = field(default=(), kw_only=True)
    cost: Sequence[int] = field(default=(0, 0, 0), kw_only=True)
    branches: Sequence[Branch] = field(default=(), kw_only=True)
    groups_by_length: bool = field(default=False, kw_only=True)
    scores_alone: bool = field(default=False, kw_only=True)
    output_dtype: str = field(default="", kw_only=True)

    is_imported = True
    reads_raw_inputs = True

    def __post_init__(self) -> None:
        for name in ("inputs", "outputs", "variables", "steps", "training_steps", "cost", "branches"):
            object.__setattr__(self, name, tuple(getattr(self, name)))
        self.get_interpreter(False, frozenset())  # rejects unknown operators

    def __repr__(self) -> str:
        inputs = ", ".join(f"{x.name}: {x.dtype}{list(x.shape)}" for x in self.inputs)
        return f"OperatorGraph({inputs}; {len(self.steps)} operators)"

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if not name.endswith(("_interpreters", "_constants"))}

    @property
    def in_shape(self) -> Shape:
        """The `in_shape` for `Model`: the shape of the only float input, or all inputs flattened and concatenated."""
        if len(self.inputs) == 1 and self.inputs[0].dtype == "float" and not self.pads_inputs:
            return self.inputs[0].shape
        shapes = (x.shape if x.varying_axis is None else (1,) for x in self.inputs)
        return Inputs(Input(x.name.removeprefix("input:"), shape) for x, shape in zip(self.inputs, shapes, strict=True))

    @cached_property
    def pads_inputs(self) -> bool:
        """Whether an input holds lists of varying length, which each batch pads to its longest."""
        return any(x.varying_axis is not None for x in self.inputs)

    @cached_property
    def has_varying_outputs(self) -> bool:  # type: ignore[override]
        return any(y.varying_axis is not None for y in self.outputs)

    def measure_outputs(self, x: Array) -> Array:
        """Count the positions of outputs of varying length that are not padding.

        Args:
            x: Inputs of shape (N, *in_shape).

        Returns:
            The length (N,) of each row's outputs.
        """
        source = next(y.length_of for y in self.outputs if y.varying_axis is not None)
        position = [argument.name for argument in self.inputs].index(source)
        return measure_cells(self.inputs[position], x[:, sum(map(count_columns, self.inputs[:position]))])

    def with_initial_values(self, values: Mapping[str, Array]) -> Self:
        """Return an equal network whose initializers give these values, by parameter name. They are never saved."""
        result = copy.copy(self)
        vars(result)["_initial_values"] = values
        return result

    def count_imported_batch_norms(self, frozen: Collection[str]) -> int:
        steps = (step for step in self.training_steps or self.steps if step.operator == "batch_norm")
        return sum(bool(_use_frozen_statistics(step, frozenset(frozen)).args[5]) for step in steps)

    def list_computed_lookups(self) -> Mapping[str, Sequence[int]]:
        return {name: lookup.positions for name, lookup in self._lookups.items() if lookup.is_computed}

    def compute_indices(self, x: Array) -> Array:
        """Run the index arithmetic, such as hashing, that precedes the graph's embedding lookups.

        Return a copy of x (N, ...) in which the columns of `list_computed_lookups` hold the resulting embedding
        indices.
        """
        is_double = any(v.dtype == "float64" for v in self.variables if v.role == "parameter")
        run = Run(Ctx(keep=False), np.dtype(np.float64 if is_double else np.float32))
        values = self._constants | self._bind_inputs(split_inputs(self.inputs, x), run.dtype)
        # Without the arithmetic, the same steps carry each element's place in x to its place among the indices.
        parts = split_inputs(self.inputs, np.arange(x.size).reshape(x.shape))
        places = self._constants | {argument.name: part for argument, part in zip(self.inputs, parts, strict=True)}
        (computing, names), (locating, place_names) = self._index_interpreters
        computing.run(values, run)
        locating.run(places, run)
        indices = np.array(x, np.float64, order="C")
        for name, place in zip(names, place_names, strict=True):
            indices.put(places[place], values[name])
        return indices

    def without_index_arithmetic(self, tables: Collection[str]) -> Self:
        """Return a graph that skips the index arithmetic of these embedding tables. It takes `compute_indices(x)`."""
        return self.map_steps(lambda steps: remove_unused_steps(bypass_arithmetic(steps, tables), self._list_results()))

    @cached_property
    def _index_interpreters(self) -> list[tuple[Interpreter, list[str]]]:
        """The interpreters of the embedding indices, with and without the arithmetic, and their result names."""
        tables = self.list_computed_lookups()
        own = self.training_steps or self.steps
        interpreters = []
        for steps in (own, bypass_arithmetic(own, tables)):
            names = list_index_names(steps, tables)
            needed = remove_unused_steps([step for step in steps if step.operator != "assert_async"], names)
            interpreters.append((Interpreter(needed, names), names))
        return interpreters

    def find_hidden_matrices(self, is_output: bool) -> dict[str, bool]:
        # Hidden matrices are weights that are no table and no output layer.
        names = [v.name for v in self.variables if v.role == "parameter" and len(v.shape) > 1]
        weights = {name for name in names if "weight" in name.rpartition(".")[2]}
        reached = {y.name for y in self.outputs} if is_output else set[str]()
        excluded = set[str]()
        for step in reversed(self.training_steps or self.steps):
            used = set(iter_references(step.args))
            if step.name in reached or step.operator.startswith(("embedding", "layer_norm", "rms_norm")):
                excluded |= used & weights
            if step.name in reached and not used & weights:
                reached |= used
        return {name: name in weights - excluded for name in names}

    def list_product_weights(self, in_shape: Shape) -> Sequence[str]:
        return self._transposed_names

    def transpose_linear_weights(self, min_dim: int, *, p: Params | None = None) -> tuple[Layer, Collection[str]]:
        shapes = {v.name: (*v.shape[2:], *v.shape[1::-1]) for v in self.variables if v.role == "parameter"}
        names = {name for name, shape in shapes.items() if len(shape) == 2 and min(shape) >= min_dim}
        names.update(self._list_filters_for_int8(p, shapes) if p else ())
        weights = set[str]()
        for step in (*self.steps, *(step for branch in self.branches if not branch.train for step in branch.steps)):
            is_product = step.operator in DENSE
            weights.update(iter_references(step.args[1:2] if is_product else ()))
            names.difference_update(iter_references(step.args[:3:2] if is_product else step.args))
        names &= weights
        if not names:
            return self, ()

        def convert(step: Step) -> Step:
            is_converted = step.operator in DENSE and not names.isdisjoint(iter_references(step.args))
            return replace(step, operator=DENSE[step.operator]) if is_converted else step

        variables = [replace(v, shape=shapes[v.name]) if v.name in names else v for v in self.variables]
        changed = self.map_steps(lambda steps: [convert(step) for step in steps])
        branches = [branch for branch in changed.branches if not branch.train]
        return replace(changed, variables=variables, training_steps=(), branches=branches), names

    def _list_filters_for_int8(self, p: Params, shapes: Mapping[str, Shape]) -> list[str]:
        """List the convolution weights that run faster in int8. A forward pass on zeros gives their input sizes."""
        convolutions = [step for step in self.steps if step.operator == "conv2d" and step.args[1][1:] in shapes]
        if not convolutions:
            return []
        sources = [step.args[0][1:] for step in convolutions]
        run = Run(Ctx(rng=np.random.default_rng(0), keep=False), next(iter(p.values())).dtype)
        values = self.bind_values(p, [np.zeros((2, *x.shape)) for x in self.inputs], run.dtype)
        steps = [step for step in self.steps if step.operator != "assert_async"]
        Interpreter(remove_unused_steps(steps, sources), sources).run(values, run)
        names = []
        for x, weight, _, *options in (step.args for step in convolutions):
            channels, *size = values[x[1:]].shape[-3:]
            if build_conv2d(shapes[weight[1:]], True, *options).gains_from_int8((*size, channels)):
                names.append(weight[1:])
        return names

    def map_steps(self, change: Callable[[Sequence[Step]], Sequence[Step]]) -> Self:
        """Return a graph in which `change` has been applied to the steps of each mode and branch."""
        branches = [replace(branch, steps=branch.steps and tuple(change(branch.steps))) for branch in self.branches]
        training_steps = self.training_steps and change(self.training_steps)
        return replace(self, steps=change(self.steps), training_steps=training_steps, branches=branches)

    @property
    def has_other_steps(self) -> bool:
        """Whether some sizes take other steps than the graph's own."""
        return any(branch.steps for branch in self.branches)

    def adapt_stored_buffers(self, tensors: Mapping[str, Array]) -> dict[str, Array]:
        """Return stored weights with digits for each wide buffer that they hold as one number."""
        adapted = dict(tensors)
        for v in self.variables:
            if v.is_wide and v.name in tensors and v.name + HIGH not in tensors:
                digits = store_buffer(v, read_buffer(replace(v, is_wide=False), tensors, v.dtype))
                adapted |= {name: value.astype(np.float32) for name, value in digits.items()}
        return adapted

    @cached_property
    def _transposed_names(self) -> list[str]:
        products = (step for step in self.steps if step.operator in DENSE.values())
        return sorted({name for step in products for name in iter_references(step.args[1])})

    @cached_property
    def optional_params(self) -> Collection[str]:
        programs = [self.training_steps or self.steps, *(b.steps for b in self.branches if b.train and b.steps)]
        used = [{name for step in steps for name in iter_references(step.args)} for steps in programs]
        return {v.name for v in self.variables if v.role == "parameter"} - set.intersection(*used)

    def list_constant_names(self) -> list[str]:
        return [v.name for v in self.variables if v.role == "constant" and not v.data]

    @property
    def wraps_one_layer(self) -> bool:
        """Whether the graph only computes the tied weights of a network of layers, as those of `from_onnx` do."""
        return any(step.operator == "layer" and step.args[0] == REFERENCE + "input:x" for step in self.steps[-1:])

    def untie(self, p: Params) -> tuple[Layer, dict[str, Array]] | None:
        if not self.wraps_one_layer:
            return None
        *steps, call = self.steps
        inner, names, references = call.args[1:4]
        results = list(iter_references(references))
        values = dict(p)
        Interpreter(steps, results).run(values, Run(Ctx(keep=False), np.result_type(*values.values())))
        return inner, {name: values[result] for name, result in zip(names, results, strict=True)}

    def to_state_dict(self, params: Mapping[str, Array]) -> dict[str, Array]:
        """Arrange parameters as the `state_dict` of the source model, with tied and integer entries.

        Args:
            params: The parameter arrays by name, as from `Layout.view_by_name`.

        Returns:
            A new array for each key of the state, in its original type.
        """
        state: dict[str, Array] = {}
        for variable in self.variables:
            value = variable.decode() if variable.data else read_buffer(variable, params, variable.dtype)
            value = np.moveaxis(value, (-1, -2), (0, 1)) if variable.name in self._transposed_names else value
            state |= {key: value.copy() for key in variable.keys}
        return state

    def out_shape(self, in_shape: Shape) -> Shape:
        if math.prod(in_shape) != sum(map(count_columns, self.inputs)):
            raise InvalidValueError(
                f"The imported network takes samples of the shapes {[x.shape for x in self.inputs]}, flattened and "
                f"concatenated; got {tuple(in_shape)}. Import the model again with inputs of the right shape."
            )
        return infer_joined_shape(self.outputs)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        values = vars(self).get("_initial_values", {})
        stored = [v for v in self.variables if not v.data]
        return {v.name: ParamSpec(v.shape, partial(_initialize, v.name, values), v.role == "parameter") for v in stored}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, TracedPass]:
        is_double = x.dtype.kind != "O" and np.result_type(x.dtype, np.float32) == np.float64
        dtype = next(iter(p.values())).dtype if p else np.dtype(np.float64 if is_double else np.float32)
        self.out_shape(x.shape[1:])
        trace = TracedPass()
        if not (ctx.train or ctx.keep) and len(groups := self.group_for_inference(x)) > 1:
            z = concatenate_padded([self.forward(p, x[rows], ctx)[0] for rows in groups])
            return z[np.argsort(np.concatenate(groups))], trace
        inputs = split_inputs(self.inputs, trace.trace_input(x) if ctx.keep else x)
        ys = self.compute_outputs(p, inputs, Run(ctx, dtype), trace)
        return trace.finish(join_outputs(self.outputs, ys)), trace

    def group_for_inference(self, x: Array, max_values: int | None = None) -> list[list[int]]:
        """Divide the row indices of x into passes of at most `max_values` activations. An empty list means one pass."""
        if self.scores_alone:
            return [[i] for i in range(len(x))]
        if not self.pads_inputs:
            return []
        groups = group_rows(x) if self.groups_by_length else [list(range(len(x)))]
        divide = partial(divide_rows, self.inputs, x, activations=self.cost[2], has_pairs=self._pairs_positions)
        return [part for rows in groups for part in divide(rows, max_values=max_values)]

    @cached_property
    def _pairs_positions(self) -> bool:
        return not self.steps or any(step.operator in PAIRING for step in self.steps)  # another runtime may hide them

    def compute_outputs(self, p: Params, inputs: Sequence[Any], run: Run, trace: TracedPass) -> list[Any]:
        """Run the steps on separate inputs, and record the new buffers in `trace`."""
        ctx, dtype = run
        values = self.bind_values(trace.trace_parameters(p) if ctx.keep else p, inputs, dtype)
        if not ctx.train and ctx.rng is None and self.is_random_in_evaluation:
            run = Run(replace(ctx, rng=np.random.default_rng(0)), dtype)
        frozen: frozenset[str] = getattr(p, "constants", frozenset())
        old = {v.name: values[v.name] for v in self._buffers}
        rows = len(inputs[0]) if inputs else 0
        branch = self.select_branch(inputs, ctx)
        if not rows and branch is not None and not self.shares_statistics(branch):  # its steps may need a row
            return [np.zeros((0, *y.shape), dtype) for y in self.outputs]
        self.get_interpreter(ctx.train, frozen, branch).run(values, run)
        for v in self._buffers:
            if UPDATE + v.name in values and v.name not in frozen:
                new = stop_gradient(values[UPDATE + v.name])
                proposal = propose_buffer(v, old[v.name], new, (ctx.step_rows or rows) / max(rows, 1))
                trace.new_buffers |= {(name,): np.asarray(value, dtype) for name, value in proposal.items()}
        return [values[y.name].astype(self.output_dtype or dtype, copy=False) for y in self.outputs]

    def select_branch(self, inputs: Sequence[Any], ctx: Ctx) -> int | None:
        """Return the position of the branch for the sizes of the inputs, or None if the mode has no branches."""
        if not self.branches:
            return None
        sizes = guards.measure_sizes(self.inputs, inputs)
        own = guards.select_branch(self.branches, ctx.train, sizes)
        if ctx.exchange.allreduce is None or not ctx.step_rows:
            return own
        # Passes that can share the statistics of their rows form one batch, and either all or none of them must do so.
        whole = guards.select_branch(self.branches, ctx.train, {**sizes, guards.ROWS: ctx.step_rows})
        is_alike = own is not None and self.shares_statistics(own) == self.shares_statistics(whole)
        return own if is_alike else whole

    def _list_training_steps(self, branch: int | None) -> Sequence[Step]:
        return (branch is not None and self.branches[branch].steps) or self.training_steps or self.steps

    def shares_statistics(self, branch: int | None) -> bool:
        """Return whether a training pass through a branch normalizes by the statistics of its batch."""
        return any(step.operator == "batch_norm" and step.args[5] for step in self._list_training_steps(branch))

    def list_idle_parameters(self, sizes: Collection[int]) -> list[str]:
        """List the parameters that get no gradient in any training branch that a batch of one of these sizes takes."""
        used = set[str]()
        for i, branch in enumerate(self.branches):
            tests = [guard for guard in branch.guards if guard.list_sizes() == {guards.ROWS}]
            if branch.train and any(all(test.holds({guards.ROWS: size}) for test in tests) for size in sizes):
                steps = [step for step in self._list_training_steps(i) if step.operator != "detach"]
                reaching = remove_unused_steps(steps, [y.name for y in self.outputs])
                used.update(name for step in reaching for name in iter_references(step.args))
        trained = [v.name for v in self.variables if v.role == "parameter"]
        return [] if used.isdisjoint(trained) else [name for name in trained if name not in used]

    def _bind_variables(self, p: Params, dtype: np.dtype[Any]) -> dict[str, Any]:
        """Return the variables by name, in the types that the steps expect."""
        values = self._constants | dict(p)
        stored = {v.name: stop_gradient(values[v.name]) for v in self._variables_to_convert}
        for variable in self._variables_to_convert:
            values[variable.name] = read_buffer(variable, stored, _resolve(variable.dtype, dtype))
        return values

    def bind_values(self, p: Params, inputs: Sequence[Any], dtype: np.dtype[Any]) -> dict[str, Any]:
        """Return the variables and the inputs by name, in the types that the steps expect."""
        return self._bind_variables(p, dtype) | self._bind_inputs(inputs, dtype)

    def _bind_inputs(self, inputs: Sequence[Any], dtype: np.dtype[Any]) -> dict[str, Any]:
        values = {}
        for argument, part in zip(self.inputs, inputs, strict=True):
            value = values[argument.name] = part.astype(_resolve(argument.dtype, dtype), copy=False)
            if value.dtype.kind != "f" and (is_wrong := value != stop_gradient(part)).any():
                raise InvalidValueError(
                    f"The input {argument.name!r} takes values of the type {argument.dtype}; got "
                    f"{stop_gradient(part)[is_wrong][0]}. Convert the values, or import the model with a float input."
                )
        return values

    def backward(self, p: Params, cache: TracedPass, dy: Array, g: Grads, ctx: Ctx) -> Array:
        with np.errstate(all="ignore"):
            return cache.backpropagate(dy, g, ctx.dx)

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {name: lookup.positions for name, lookup in self._lookups.items() if not lookup.is_computed}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        madds, work, moved = self.cost
        size = sum(math.prod(v.shape) for v in self.variables if not v.data)
        return Cost(madds, work, len(self.steps), moved + size, size)

    def get_interpreter(self, train: bool, frozen: frozenset[str], branch: int | None = None) -> Interpreter:
        """Return the cached interpreter of a mode and a branch, given the names of the frozen variables."""
        interpreters = vars(self).setdefault("_interpreters", {})
        if (train, frozen, branch) not in interpreters:
            other = () if branch is None else self.branches[branch].steps
            own = (train and self.training_steps) or self.steps
            steps = [_use_frozen_statistics(step, frozen) for step in other or own]
            results = self._list_results()
            interpreters[train, frozen, branch] = Interpreter(replace_patterns(steps, results), results)
        interpreter: Interpreter = interpreters[train, frozen, branch]
        return interpreter

    def _list_results(self) -> list[str]:
        return [y.name for y in self.outputs] + [UPDATE + v.name for v in self._buffers]

    @cached_property
    def _buffers(self) -> list[Variable]:
        return [v for v in self.variables if v.role == "buffer"]

    @cached_property
    def _constants(self) -> dict[str, Any]:
        return {v.name: v.decode() for v in self.variables if v.data}

    @cached_property
    def _variables_to_convert(self) -> list[Variable]:
        return [v for v in self.variables if v.role != "parameter"]

    @cached_property
    def is_random_in_evaluation(self) -> bool:
        others = (step for branch in self.branches if not branch.train for step in branch.steps)
        return any(map(is_random, (*self.steps, *others)))

    @cached_property
    def is_stochastic(self) -> bool:
        """Whether a training pass draws random numbers or uses the statistics of its batch."""
        steps = self.training_steps or self.steps
        return any(is_random(step) or (step.operator == "batch_norm" and step.args[5]) for step in steps)

    @cached_property
    def _lookups(self) -> dict[str, Lookup]:
        """The embedding tables that allow sparse updates, including those whose indices are computed."""
        steps = self.training_steps or self.steps
        if self.pads_inputs or self.has_other_steps or not any(step.operator.startswith("embedding") for step in steps):
            return {}
        width = sum(math.prod(x.shape) for x in self.inputs)
        ends = np.cumsum([math.prod(x.shape) for x in self.inputs])
        parts = np.split(np.tile(np.arange(width), (ROWS, 1)), ends[:-1], axis=1)
        codes = {x.name: part.reshape(ROWS, *x.shape) for x, part in zip(self.inputs, parts, strict=True)}
        narrow = {x.name for x in self.inputs if x.dtype not in INDEX_TYPES}
        tracer = LookupTracer(dict(self._constants), {name: codes[name] for name in codes.keys() - narrow})
        tracer.trace(steps, self._list_results())
        names = {v.name for v in self.variables if not v.data}
        tracer.other_uses |= tracer.tables.keys() - names  # a table that is computed from parameters
        return tracer.list_lookups()


RANDOM_OPERATORS = ("rand", "bernoulli", "uniform", "normal", "exponential")  # prefixes of their names
# Whether an operator with dropout draws random numbers, given its arguments.
USES_DROPOUT: dict[str, Callable[[Sequence[Any]], Any]] = {
    **dict.fromkeys(("dropout", "feature_dropout"), lambda args: args[1] and args[2]),
    **dict.fromkeys(("lstm", "gru", "rnn_tanh", "rnn_relu"), lambda args: args[5] and args[6]),
    "scaled_dot_product_attention": lambda args: args[4],
    "layer": lambda args: True,
}


def is_random(step: Step) -> bool:
    """Return whether a step draws random numbers."""
    if step.operator in USES_DROPOUT:
        return bool(USES_DROPOUT[step.operator](step.args))
    return step.operator.startswith(RANDOM_OPERATORS)


def _use_frozen_statistics(step: Step, frozen: frozenset[str]) -> Step:
    """Switch a normalization with frozen running statistics to evaluation mode, as `BatchNorm` does."""
    if step.operator in NORMALIZATIONS and str(step.args[3]).removeprefix(REFERENCE) in frozen:
        return replace(step, args=(*step.args[:5], False, *step.args[6:]))
    if step.operator == "layer" and len(step.args) == 5:
        pairs = zip(*step.args[2:4], strict=True)
        return replace(step, args=(*step.args, [n for n, value in pairs if value.removeprefix(REFERENCE) in frozen]))
    return step


def _resolve(name: str, dtype: np.dtype[Any]) -> np.dtype[Any]:
    return dtype if name.startswith("float") else np.dtype(name)


def _initialize(name: str, values: Mapping[str, Array], rng: np.random.Generator, shape: Shape) -> Array:
    """Return the imported value. A network that was rebuilt without its values gets PyTorch's usual initialization."""
    if name in values:
        return values[name]
    if len(shape) > 1:
        return rng.uniform(-1, 1, shape) / math.sqrt(math.prod(shape[1:]) or 1)
    return np.full(shape, float(name.endswith(("weight", "running_var"))))
