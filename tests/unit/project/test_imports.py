"""Structural rules: import directions, no import cycles and no printing."""

from __future__ import annotations

import ast
import functools
import gc
import re
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.case_groups import within

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[3]
PACKAGE = ROOT / "sparkdl"
FILES = sorted(PACKAGE.rglob("*.py"))

# The sparkdl packages that each package may import, besides itself and SHARED.
DATA = {"read", "columns", "data"}
CORE = {"core", "ops", "nn", "optim", "comm", *DATA, "storage", "train", "pretrained"}
TRAINING = {
    *CORE,
    "spark",
    "simulate",
    "backends",
    "distributed",
    "strategies",
    "samplers",
    "config",
    "tasks",
    "defaults",
    "interop",
}
FITTING = {"guesses", "fitting"}
MAY_IMPORT: dict[str, set[str]] = {
    "errors": set(),
    "_base": set(),
    "compiled": set(),
    "core": set(),
    "ops": set(),
    "nn": {"ops", "storage"},
    "interop": {"nn", "ops", "storage"},
    "optim": set(),
    "read": {*DATA, "spark", "storage"},
    "columns": {*DATA, "storage", "pretrained"},
    "data": {*DATA, "spark", "storage", "pretrained"},
    "pretrained": {"nn", "ops", "storage"},
    "comm": {"core", "storage"},
    "storage": set(),
    "simulate": {"core", "comm"},
    "samplers": set(),
    "train": {"nn", "ops", "optim", *DATA, "storage"},
    "device": {"nn", "ops", "optim", *DATA, "train", "comm", "pretrained"},
    "spark": set(),
    "tasks": {"spark", "nn", "ops", "optim", *DATA, "train", "backends"},
    "backends": {"core", "spark", "comm", *DATA, "storage"},
    "distributed": {*CORE, "backends"},
    "strategies": {*CORE, "simulate", "backends", "distributed"},
    "config": {*CORE, "tasks", "simulate", "samplers", "strategies"},
    "dashboard": {"nn", *DATA, "storage", "train"},
    "defaults": {*CORE, "tasks", "strategies", "config"},
    "api": {*TRAINING, "dashboard"},
    "guesses": {*TRAINING, "api"},
    "fitting": {*TRAINING, "dashboard", "api", "guesses"},
    "apps": {*TRAINING, "api", *FITTING},
    "tracking": {*TRAINING, "api"},
    "serve": {*TRAINING, "api", "tracking"},
    "tuning": {*TRAINING, "dashboard", "api", *FITTING},
    "ml": {*TRAINING, "dashboard", "api", *FITTING, "tuning"},
    "lake": {*TRAINING, "dashboard", "api", *FITTING, "ml", "tracking"},
    "doctor": {"spark", "ops", "comm", *DATA, "backends"},
    "planner": {*TRAINING, "api", *FITTING, "doctor"},
    "cli": {*TRAINING, "dashboard", "api", *FITTING, "tuning", "tracking", "ml", "lake", "doctor", "planner", "serve"},
    "__main__": {"cli", "config", "planner"},
}
SHARED = {"_base", "compiled", "errors", "", "__version__"}  # importable by every package
# The packages that may import each third-party library. An unlisted library may not be imported.
LIBRARIES = {
    "numpy": set(MAY_IMPORT) - {"errors"},
    "pyarrow": {
        "apps",
        "tasks",
        "tuning",
        "_base",
        "storage",
        *DATA,
        "backends",
        "api",
        *FITTING,
        "cli",
        "ml",
        "lake",
        "tracking",
        "planner",
        "serve",
    },
    "safetensors": {"pretrained", "storage"},
    "threadpoolctl": {"compiled", "doctor"},
    "tqdm": {"train"},
    "numba": {"compiled"},
    "llvmlite": {"compiled"},
    "jinja2": {"api", "guesses", "cli", "dashboard", "lake", "pretrained"},
    "obstore": {"storage"},
    "cryptography": {"comm", "storage"},
    "filelock": {"compiled"},
    "matplotlib": {"_base", "storage", "api", "lake", "train", "planner"},
    "PIL": {"_base"},
    "soundfile": {"_base"},
    "soxr": {"_base"},
    "python_calamine": {"read"},
    "onnx": {"interop"},
    "onnxruntime": {"api"},
    "torch": {"nn", "interop", "device"},
    "optuna": {"samplers"},
    "faiss": {"apps"},
    "starlette": {"serve"},
    "uvicorn": {"serve"},
    "prometheus_client": {"serve"},
    "pandas": {"read", "serve", "tracking", "api", "fitting", "tuning"},
    "deltalake": {"read", "lake"},
    "mlflow": {"lake", "tracking"},
    "tensorboardX": {"tracking"},
    "pyiceberg": {"read"},
}
SPARK = tuple(
    f"sparkdl/{place}"
    for place in (
        "_base/versions",
        "backends/spark",
        "read/source",
        "read/spark",
        "data/spark",
        "spark/",
        "tasks/groups",
        "api/",
        "guesses/folders",
        "fitting/",
        "tuning/",
        "cli/",
        "ml/",
        "lake/",
        "doctor/",
        "planner/",
    )
)
# Only the migration interprets a version of the defaults. The others accept the key from a configuration.
VERSION_READERS = {"sparkdl/storage/upgrade.py"}
# Strategies and their runtime use only the backend interface.
CONTRACT = {"sparkdl.backends.base", "sparkdl.backends.errors"}

# Besides the lazy registries, only the entry points that expose an application import `apps`.
ENTRY_POINTS_OF_APPS = {
    "sparkdl/config/sections.py": {"forecasting", "recommendation"},  # for type checkers only
    "sparkdl/ml/_forecaster.py": {"forecasting"},
    "sparkdl/ml/_recommender.py": {"recommendation"},
    "sparkdl/api/model_methods/histories.py": {"recommendation"},  # for type checkers only
}
REGISTRIES = {
    "sparkdl/api/registries.py",
    "sparkdl/device/applications.py",
    "sparkdl/nn/codec.py",
    "sparkdl/storage/upgrade.py",
    "sparkdl/tasks/registry.py",
    "sparkdl/fitting/arguments/presets.py",
    "sparkdl/fitting/recipes/inputs.py",
    "sparkdl/fitting/recipes/selection.py",
}
# The applications that another one builds on.
APPS_MAY_IMPORT = {"text": {"tabular"}}

PUBLIC_NAMES_OF_INTEROP = {"sparkdl/nn/__init__.py", "sparkdl/nn/onnx.py"}
# The modules of `device` that other packages import, only in functions or for type checkers.
ENTRY_POINTS_OF_DEVICE = {
    "sparkdl/apps/recommendation/recommender.py": {"ranking"},
    "sparkdl/nn/model.py": {"host_calls"},
    "sparkdl/strategies/_local_steps.py": {"steps"},
    "sparkdl/strategies/averaging/_peers.py": {"steps"},
    "sparkdl/train/resident.py": {"optimizers", "steps"},
}
# The parts of applications that need PyTorch. Only the registry in `device` imports them.
DEVICE_MODULES_OF_APPS = {f"sparkdl/apps/{app}/device.py" for app in ("anomalies", "forecasting", "recommendation")}
TORCH_USERS = {"sparkdl/_base/devices.py", *DEVICE_MODULES_OF_APPS}  # besides the packages in LIBRARIES

# Functions that import the module that their first argument names.
IMPORTERS = {"import_module", "__import__", "dispatch_to"}

# The command line.
PRINTING = ("sparkdl/cli/_submit/", "sparkdl/cli/command", "sparkdl/compiled/__main__.py", "sparkdl/__main__.py")


class Import(NamedTuple):
    """One imported module, by its full name, and the line of the statement."""

    module: str
    line: int


@functools.cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


@functools.cache
def nodes(path: Path) -> list[ast.AST]:
    """List a file's nodes, except the most frequent kinds, which no rule reads."""
    return [node for node in ast.walk(tree(path)) if not isinstance(node, ast.expr_context | ast.Constant)]


@pytest.fixture(scope="module", autouse=True)
def _pause_garbage_collection() -> Iterator[None]:
    """Keep the collector from visiting a million cached nodes, during these tests and after them."""
    gc.disable()
    yield
    nodes.cache_clear()
    tree.cache_clear()
    gc.enable()


def string_imports(path: Path, importers: set[str] = IMPORTERS) -> Iterator[Import]:
    """The modules that a file names in strings: the arguments of `importers`."""
    calls = [node for node in nodes(path) if isinstance(node, ast.Call)]
    functions = [getattr(call.func, "attr", None) or getattr(call.func, "id", None) for call in calls]
    strings = [call.args[0] for call, function in zip(calls, functions, strict=True) if function in importers]
    for node in strings:
        if isinstance(node, ast.Constant):
            yield Import(node.value, node.lineno)
        elif isinstance(node, ast.JoinedStr) and isinstance(prefix := node.values[0], ast.Constant):
            modules = map(module_name, FILES)
            yield from (Import(module, node.lineno) for module in modules if module.startswith(prefix.value))


def imports(path: Path) -> Iterator[Import]:
    """All imports of a file, those inside functions, TYPE_CHECKING blocks and strings too."""
    yield from string_imports(path)
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: imports are absolute"
            assert node.module is not None
            if node.module == "sparkdl":
                yield from (Import(f"sparkdl.{alias.name}", node.lineno) for alias in node.names)
            else:
                yield Import(node.module, node.lineno)


def package_of(module: str) -> str:
    """`sparkdl.nn.layer` -> `nn`; "" for the top of the package."""
    return module.partition(".")[2].partition(".")[0]


def violations(path: Path, name: str) -> Iterator[str]:
    """Yield the forbidden imports of the file whose project-relative path is `name`."""
    own = Path(name).with_suffix("").parts[1]
    if own == "__init__":
        return  # the top re-exports
    for module, line in imports(path):
        top, place = module.split(".")[0], f"{name}:{line}: imports {module}"
        if top == "sparkdl":
            other = package_of(module)
            # The top itself (`import sparkdl`) is for its version; its names would pull in the whole package.
            if other == "apps":
                app = Path(name).parts[2] if own == "apps" else None
                allowed = {app, *APPS_MAY_IMPORT.get(app, ()), *ENTRY_POINTS_OF_APPS.get(name, ())}
                if package_of(module.removeprefix("sparkdl.")) not in allowed:
                    yield place
            elif other == "device" and own != "device":
                is_entry_point = module.removeprefix("sparkdl.device.") in ENTRY_POINTS_OF_DEVICE.get(name, ())
                if not is_entry_point and name not in DEVICE_MODULES_OF_APPS:
                    yield place
            elif other == "interop" and name in PUBLIC_NAMES_OF_INTEROP:
                continue
            elif other not in {own, *SHARED} and other not in MAY_IMPORT[own]:
                yield place
            if own in {"strategies", "distributed"} and other == "backends" and module not in CONTRACT:
                yield place
        elif top in {"pyspark", "py4j"}:
            if not name.startswith(SPARK) and (name, top) != ("sparkdl/storage/hadoop_files.py", "py4j"):
                yield place
        elif top == "torch" and name in TORCH_USERS:
            continue
        elif top not in sys.stdlib_module_names and own not in LIBRARIES.get(top, set()):
            yield place


def names(files: list[Path]) -> list[str]:
    return [str(path.relative_to(ROOT)) for path in files]


@within("name", names(FILES))
def test_imports_go_downward_only(name: str) -> None:
    assert not list(violations(ROOT / name, name))


@pytest.mark.parametrize(
    ("name", "statement", "bad"),
    [
        ("sparkdl/ops/conv.py", "import numpy as np", False),
        ("sparkdl/ops/conv.py", "from sparkdl.nn import Layer", True),
        ("sparkdl/ops/conv.py", "def f():\n    from sparkdl.nn.layer import Layer", True),
        ("sparkdl/nn/layers/dense.py", "from sparkdl.ops.softmax import softmax", False),
        ("sparkdl/nn/layers/dense.py", "from sparkdl.errors import SparkdlError", False),
        ("sparkdl/nn/layers/dense.py", "from sparkdl import optim", True),
        ("sparkdl/nn/layers/dense.py", "import pandas", True),
        ("sparkdl/read/io/csv.py", "from sparkdl.pretrained import load", True),
        ("sparkdl/data/shards.py", "import pyspark", True),
        ("sparkdl/data/spark/materialize.py", "from pyspark.sql import DataFrame", False),
        ("sparkdl/backends/threads.py", "import pyspark.sql", True),
        ("sparkdl/strategies/x.py", "from sparkdl.backends.base import Backend", False),
        ("sparkdl/strategies/x.py", "from sparkdl.backends.spark.classic.backend import SparkBackend", True),
        ("sparkdl/train/loop.py", "from sparkdl.strategies import Strategy", True),
        ("sparkdl/fitting/plan/training_plan.py", "from sparkdl.apps.tabular.bags import Bagging", True),
        ("sparkdl/apps/text/x.py", "from sparkdl.apps.tabular.recipes import DefaultRecipe", False),
        ("sparkdl/apps/tabular/x.py", "from sparkdl.apps.text.inputs import TextInputs", True),
        ("sparkdl/ml/_forecaster.py", "from sparkdl.apps.forecasting.spec import TimeSeries", False),
        ("sparkdl/_base/x.py", "import_module('sparkdl.nn').Ctx", True),
        ("sparkdl/api/x.py", "from sparkdl.fitting.fit import fit", True),
        ("sparkdl/defaults/x.py", "from sparkdl.fitting.defaults.networks import RULE", True),
        ("sparkdl/nn/x.py", "importlib.import_module('sparkdl.ops.conv')", False),
        ("sparkdl/nn/x.py", "importlib.import_module(f'sparkdl.cli.commands.{name}')", True),
        ("sparkdl/train/resident.py", "def f():\n    from sparkdl.device.steps import ResidentSteps", False),
        ("sparkdl/train/resident.py", "def f():\n    from sparkdl.device.passes import Pass", True),
        ("sparkdl/train/loop.py", "def f():\n    from sparkdl.device.steps import ResidentSteps", True),
        ("sparkdl/device/x.py", "from sparkdl.strategies import Strategy", True),
        ("sparkdl/apps/forecasting/loss.py", "import torch", True),
        ("sparkdl/nn/x.py", "__import__('pandas')", True),
        ("sparkdl/ops/x.py", "@dispatch_to('sparkdl.optim.fast')\ndef f(): ...", True),
    ],
)
def test_import_rules_detect_violations(tmp_path: Path, name: str, statement: str, bad: bool) -> None:
    path = tmp_path / "module.py"
    path.write_text(statement)
    assert bool(list(violations(path, name))) is bad


def find_eager_imports(node: ast.AST) -> Iterator[str]:
    """Yield the full names that a module imports outside its functions and TYPE_CHECKING blocks."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from (prefix + alias.name for alias in node.names)
    elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
        is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for child in node.orelse if is_for_types else ast.iter_child_nodes(node):
            yield from find_eager_imports(child)


def test_jobs_on_cpus_import_neither_the_device_package_nor_torch() -> None:
    """`interop.torch`, the converter, has modules that need PyTorch, but it must not import `device` either."""
    device = re.compile(r"sparkdl\.(apps\.\w+\.)?device\b")
    found = [
        (name, module)
        for name in names(FILES)
        if not name.startswith("sparkdl/device/") and name not in DEVICE_MODULES_OF_APPS
        for module in find_eager_imports(tree(ROOT / name))
        if device.match(module) or (module.split(".")[0] == "torch" and not name.startswith("sparkdl/interop/torch/"))
    ]
    assert not found


def test_eager_imports_are_detected() -> None:
    source = (
        "try:\n    from a import b\nfinally:\n    import c\nif TYPE_CHECKING:\n    import d\ndef f():\n    import e"
    )
    assert list(find_eager_imports(ast.parse(source))) == ["a.b", "c"]


def test_all_forward_passes_for_devices_are_registered() -> None:
    folder = PACKAGE / "device"
    defining = {module_name(path) for path in folder.glob("*/*.py") if "lowers(" in path.read_text(encoding="utf-8")}
    assert defining == {module for module, _ in imports(folder / "forward_passes.py")}
    registry = (folder / "applications.py").read_text(encoding="utf-8")
    assert set(re.findall(r'"(sparkdl\.apps\..*?)"', registry)) == set(
        map(module_name, PACKAGE.glob("apps/*/device.py"))
    )


def test_only_the_migration_knows_releases() -> None:
    pattern = re.compile(r'"0\.\d+\.0"|defaults_version|data\.revision|DeprecationWarning')
    found = {name for name in names(FILES) if pattern.search((ROOT / name).read_text(encoding="utf-8"))}
    assert found == {*VERSION_READERS, "sparkdl/__init__.py"}


def test_the_top_of_the_package_has_no_loose_modules() -> None:
    assert {path.stem for path in PACKAGE.glob("*.py")} == {"__init__", "__main__", "errors"}


def test_the_core_imports_only_numpy_and_itself() -> None:
    modules = {module for path in (PACKAGE / "core").glob("*.py") for module, _ in imports(path)}
    others = {module for module in modules if module.split(".")[0] not in sys.stdlib_module_names}
    assert others == {"numpy", "sparkdl._base.typing", "sparkdl.core.interfaces"}


def test_only_the_registries_name_an_application_in_a_string() -> None:
    path = re.compile(r'"sparkdl\.apps\.\w')
    assert {name for name in names(FILES) if path.search((ROOT / name).read_text(encoding="utf-8"))} == REGISTRIES


@within("name", [name for name in names(FILES) if not name.startswith(PRINTING)])
def test_the_package_never_prints(name: str) -> None:
    for node in nodes(ROOT / name):
        called = isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id
        assert called not in {"print", "exit", "quit", "breakpoint"}, f"{name}:{getattr(node, 'lineno', 0)}"


@within("name", [n for n in names(FILES) if n.endswith("__init__.py")])
def test_init_files_only_re_export(name: str) -> None:
    allowed: tuple[type[ast.stmt], ...] = (ast.Import, ast.ImportFrom, ast.Assign, ast.AnnAssign, ast.Expr)
    others = [n for n in tree(ROOT / name).body if not isinstance(n, (*allowed, ast.If))]
    assert {getattr(n, "name", "") for n in others} <= {"__getattr__", "__dir__"}  # for lazy imports


def dependencies() -> dict[str, set[str]]:
    """The modules that each module of the package imports, in functions, TYPE_CHECKING blocks and strings too.

    The top (`import sparkdl`) does not count: who imports it wants its version.
    """
    modules = {module_name(path): path for path in FILES}
    found: dict[str, set[str]] = {name: set() for name in modules}
    for name, path in modules.items():
        # A compiled kernel replaces a NumPy function on first use, and may share constants with that function's module.
        found[name] |= {module for module, _ in string_imports(path, IMPORTERS - {"dispatch_to"})}
        for node in nodes(path):
            if isinstance(node, ast.Import):
                found[name] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module:
                members = {f"{node.module}.{alias.name}" for alias in node.names}
                found[name] |= members & modules.keys() or {node.module}
        found[name] &= modules.keys() - {name, "sparkdl"}
    # Likewise, a model with a device hands its calls to its counterpart there, which reads the model.
    found["sparkdl.nn.model"].remove("sparkdl.device.host_calls")
    return found


def module_name(path: Path) -> str:
    """`sparkdl/nn/layer.py` -> `sparkdl.nn.layer`, `sparkdl/nn/__init__.py` -> `sparkdl.nn`."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def test_no_modules_import_each_other_in_a_cycle() -> None:
    try:
        TopologicalSorter(dependencies()).prepare()
    except CycleError as e:
        pytest.fail(f"a cycle of imports: {' -> '.join(reversed(e.args[1]))}")


def test_test_file_names_are_unique() -> None:
    """Pytest imports them as modules of one folder, and refuses the second of a name once both are collected."""
    names = [path.name for path in (ROOT / "tests").rglob("test_*.py")]
    assert [name for name in {*names} if names.count(name) > 1] == []


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def find_private_imports(path: Path) -> Iterator[str]:
    """Yield the imports of a private module from outside its folder, and of a private name from another package."""
    own = module_name(path)
    modules = list_modules()
    for node in nodes(path):
        if not (isinstance(node, ast.ImportFrom) and node.module.startswith("sparkdl.")):
            continue
        for full_name in (f"{node.module}.{alias.name}" for alias in node.names):
            parts = full_name.split(".")
            for depth in (i for i, part in enumerate(parts) if is_private(part)):
                is_module = ".".join(parts[: depth + 1]) in modules
                owner = ".".join(parts[: depth if is_module else 2])
                if not f"{own}.".startswith(f"{owner}."):
                    yield full_name


@functools.cache
def list_modules() -> set[str]:
    return set(map(module_name, FILES))


@within("name", names(FILES))
def test_no_private_module_or_name_is_imported_from_another_package(name: str) -> None:
    assert not list(find_private_imports(ROOT / name))


def test_private_imports_are_detected(tmp_path: Path, monkeypatch) -> None:
    path = tmp_path / "sparkdl/ops/x.py"
    path.parent.mkdir(parents=True)
    path.write_text("from sparkdl.nn import _memo\nfrom sparkdl.nn.layer import _x\nfrom sparkdl.ops.conv import _y")
    list_modules()
    monkeypatch.setitem(globals(), "ROOT", tmp_path)
    assert list(find_private_imports(path)) == ["sparkdl.nn._memo", "sparkdl.nn.layer._x"]


def count_private_attribute_reads() -> int:
    """Count the reads of private attributes that only other packages define."""
    defined: dict[str, set[str]] = {}
    for path in FILES:
        own = package_of(module_name(path))
        for node in nodes(path):
            is_stored = isinstance(getattr(node, "ctx", None), ast.Store)
            name = getattr(node, "attr", getattr(node, "id", None)) if is_stored else getattr(node, "name", None)
            if not isinstance(node, ast.alias):
                defined.setdefault(name, set()).add(own)
    accessed = 0
    for path in FILES:
        own = package_of(module_name(path))
        for node in nodes(path):
            if isinstance(node, ast.Attribute) and is_private(node.attr) and node.attr != "_replace":  # of NamedTuple
                accessed += own not in defined.get(node.attr, {own})
    return accessed


def test_private_attributes_cross_packages_no_more_often_than_before() -> None:
    """Lower this limit when the count falls, and never raise it."""
    assert count_private_attribute_reads() <= 52
