"""Covering the sizes for which a module takes another branch than the one that was exported.

The module's own tests divide the batch sizes and lengths into regions. In each, the module is first compared with the
exported steps, since many branches are only shortcuts. If the two differ, the module is exported again.
"""

from __future__ import annotations

import bisect
import itertools
import math
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.capture import BATCH_SIZE, Capture, ModuleSource, capture, resize_inputs
from sparkdl.interop.torch.comparing import MIN_NORM, NARROW_TOLERANCE, TOLERANCE, measure_error, view_as_array
from sparkdl.interop.torch.draws import ControlledDraws, RestartingGenerator
from sparkdl.interop.torch.programs import Program, State, convert_capture
from sparkdl.interop.torch.size_tests import TORCH_FOLDER
from sparkdl.interop.torch.trials import GRADIENT, MAX_VARIED_SIZE, draw_inputs, run_module, run_program, vary_state
from sparkdl.nn.containers.operator_graph import UPDATE
from sparkdl.nn.operators.fusion import fuse_steps
from sparkdl.nn.operators.guards import ROWS, Branch, Guard, iter_leaves

MAX_REGIONS = 24
MAX_EXPORTS = 6
MAX_POINTS = 20_000
MAX_SIZE = 1 << 24  # of a length, and of the inputs of a trial
MAX_TRIAL_WORK = 2e10  # operations of a forward pass; exporting is faster than a larger one
SCANNED_SIZES = (*range(1, 64), *((1 << power) + offset for power in range(6, 25) for offset in (0, 1)))
MAX_FLIPS = 3  # of one condition along one size

Point = Mapping[str, int]
# "refuses" means that the module's own code raises an error, and "fails" that one of PyTorch's operators does, because
# of the sizes or of the random values.
Outcome = Literal["same", "differs", "refuses", "fails"]


class Coverage(NamedTuple):
    """What is known of one mode beyond its first export.

    Attributes:
        branches: The branches, or none if the first export holds for all sizes.
        programs: The programs of the further exports.
        captures: Their captures, which must stay alive because constants are identified by `id`.
        running: The sizes outside the first export's conditions at which the module runs.
    """

    branches: list[Branch]
    programs: list[Program]
    captures: list[Capture]
    running: list[Point]


def cover_sizes(source: ModuleSource, first: Capture, program: Program, state: State, train: bool) -> Coverage:
    """Find the branches of a module that is in the mode `train`, and inside `isolate`."""
    found = Coverage([Branch(train, first.guards)], [], [], [])
    known = list(first.guards)
    uncovered: list[Sequence[Guard]] = []
    for _ in range(MAX_REGIONS):
        regions = [*(branch.guards for branch in found.branches), *uncovered]
        points = [point for point in _list_points(source, known) if not any(_holds(each, point) for each in regions)]
        if not points:
            break
        region = tuple(g if g.holds(points[0]) else Guard(("Not", g.condition), g.location) for g in known)
        members = [point for point in points if _holds(region, point)]
        probes = [members[i] for i in sorted({0, len(members) // 2, len(members) - 1})]
        outcomes = {_compare(source, program, state, train, point): point for point in probes}
        if "same" in outcomes and outcomes.keys() <= {"same", "fails"}:
            found.branches.append(Branch(train, region))
            found.running.extend(members)
            continue
        point = outcomes.get("differs") or outcomes.get("fails")
        branch = _export(source, program, state, train, point, found) if point else None
        if branch is None:
            uncovered.append(region)
        else:
            found.branches.append(branch)
            known += [guard for guard in found.captures[-1].guards if guard not in known]
        if branch is not None or outcomes.keys() & {"same", "differs"}:
            found.running.extend(members)
    are_all_tried = all(any(not guard.holds(point) for point in found.running) for guard in known)
    if are_all_tried and not (points or uncovered or found.programs):
        found.branches.clear()
    return found


def _holds(guards: Iterable[Guard], point: Point) -> bool:
    return all(guard.holds(point) for guard in guards)


def _list_points(source: ModuleSource, guards: Sequence[Guard]) -> Iterator[Point]:
    """Yield sizes on both sides of each guard, roughly in ascending order."""
    lengths = {x.length_of: x.shape[x.varying_axis] for x in source.inputs if x.varying_axis is not None}
    typical = {ROWS: BATCH_SIZE, **lengths}
    choices = {name: {size} for name, size in typical.items()}
    for guard in guards:
        leaves = list(iter_leaves(guard.condition))
        marks = [typical[leaf] if isinstance(leaf, str) else abs(int(leaf)) for leaf in leaves]
        nearby = {mark + step for mark in (2, *marks) for step in (-1, 0, 1) if 1 <= mark + step <= MAX_SIZE}
        for name in typical.keys() & leaves:
            flips = itertools.islice(_find_flips(guard, name, typical), MAX_FLIPS)
            choices[name] |= nearby | {size for flip in flips for size in (flip - 1, flip, flip + flip // 4)}
    grid = itertools.islice(itertools.product(*map(sorted, choices.values())), MAX_POINTS)
    return (dict(zip(choices, sizes, strict=True)) for sizes in grid)


def _find_flips(guard: Guard, name: str, typical: Point) -> Iterator[int]:
    """Yield the values of one size at which a condition has another outcome than at the value before."""

    def holds(size: int) -> bool:
        return guard.holds({**typical, name: size})

    for low, high in itertools.pairwise(SCANNED_SIZES):
        if (outcome := holds(high)) != holds(low):
            yield bisect.bisect_left(range(high), True, low, key=lambda size: holds(size) == outcome)


def _compare(source: ModuleSource, program: Program, state: State, train: bool, point: Point) -> Outcome:
    """Run the module and the exported steps on random inputs of the given sizes."""
    arguments = resize_inputs(source.inputs, point)
    growth = max(math.prod(new.shape) / math.prod(old.shape) for new, old in zip(arguments, source.inputs, strict=True))
    size = point[ROWS] * sum(math.prod(x.shape) for x in arguments)
    if size > MAX_SIZE or point[ROWS] * growth * program.cost[1] > MAX_TRIAL_WORK:
        return "differs"
    for has_zeros in (True, False):  # ids may start at 1
        inputs = draw_inputs(arguments, point[ROWS], view_as_array(source.like).dtype, has_zeros=has_zeros)
        with vary_state(source, state):
            if (outcome := _compare_on(source, program, state, train, inputs)) != "fails":
                break
    return outcome


def _compare_on(
    source: ModuleSource, program: Program, state: State, train: bool, inputs: Mapping[str, Array]
) -> Outcome:
    """Compare the outputs and, in training, the changes of all buffers and the gradients of the small parameters."""
    stored = {name: view_as_array(tensor) for name, tensor in state.tensors.items()}
    old = {UPDATE + name: view_as_array(buffer).copy() for name, buffer in source.module.named_buffers() if train}
    names = _choose_differentiated(state, inputs) if train else []
    dtype = view_as_array(source.like).dtype
    try:
        actual = old | run_program(program, {**stored, **inputs}, train, dtype, differentiated=names)
    except Exception:  # the steps were not made for these sizes
        actual = {}
    try:
        with ControlledDraws(RestartingGenerator(0), records=False) as draws:
            expected = run_module(source, state, inputs, names)
    except Exception as error:  # the user's code may raise anything
        line = traceback.extract_tb(error.__traceback__)[-1]
        is_own = (line.line or "").startswith(("raise", "assert")) or isinstance(error, AssertionError)
        return "refuses" if is_own and not line.filename.startswith(TORCH_FOLDER) else "fails"
    expected |= {UPDATE + name: view_as_array(buffer) for name, buffer in source.module.named_buffers() if train}
    if draws.uncontrolled or not actual.keys() >= expected.keys():
        return "differs"
    largest = max((float(np.linalg.norm(expected[GRADIENT + name])) for name in names), default=0.0)
    errors = []
    for name, value in expected.items():
        if name.startswith(GRADIENT):
            errors.append(measure_error(actual[name], value, max(largest, MIN_NORM)))
        elif name in old and value.dtype.kind != "f":
            errors.append(0.0 if np.array_equal(actual[name], value) else math.inf)
        else:  # the program repeats a scalar output for each row
            errors.append(measure_error(actual[name] if value.ndim else actual[name].flat[0], value))
    return "differs" if max(errors) > (NARROW_TOLERANCE if source.was_narrow else TOLERANCE) else "same"


def _choose_differentiated(state: State, inputs: Mapping[str, Array]) -> list[str]:
    """Choose the small parameters, or else the smallest one. A loss has none, and gets its first input."""
    sizes = {name: tensor.numel() for name, tensor in state.tensors.items() if tensor.requires_grad}
    limit = max(MAX_VARIED_SIZE, min(sizes.values(), default=0))
    floats = [name for name, x in inputs.items() if x.dtype.kind == "f"]
    return [name for name, size in sizes.items() if size <= limit] or floats[:1]


def _export(
    source: ModuleSource, first: Program, state: State, train: bool, point: Point, found: Coverage
) -> Branch | None:
    """Export the branch of the given sizes, and add its program to `found`. Return None if that is impossible."""
    if source.call.labels or len(found.programs) >= MAX_EXPORTS:  # a module's own loss is cut from only one graph
        return None
    source = source._replace(sizes=point)
    try:
        captured = capture(source, train)
        program = convert_capture(source, captured, state, train, first.outputs)
    except InvalidValueError:
        return None
    guards = (*captured.guards, *(Guard(condition) for condition in captured.sizes.list_assumptions()))
    if not _holds(guards, point):
        return None
    found.captures.append(captured)
    found.programs.append(program)
    return Branch(train, guards, fuse_steps(program.steps))
