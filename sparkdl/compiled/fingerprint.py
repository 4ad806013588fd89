"""Cache keys for machine code: one for the kernel's source code and one for the compilation target."""

from __future__ import annotations

import ast
import functools
import hashlib
import pkgutil
import platform
import sys
from importlib.util import find_spec

import numpy as np

import sparkdl

# The numba settings that affect code generation.
NUMBA_SETTINGS = ("OPT", "BOUNDSCHECK", "LOOP_VECTORIZE", "SLP_VECTORIZE", "USING_SVML", "DEBUGINFO_DEFAULT")
DECORATORS = "sparkdl.compiled.kernels"  # sets the compiler options of every kernel
# The modules with code that kernels can call.
INLINED = (
    "sparkdl.ops.fast.",
    *(f"sparkdl.compiled.{name}" for name in ("amx", "byte_tiles", "emitter", "pairs", "simd", "tiles")),
)
_V3 = frozenset({
    "avx", "avx2", "bmi", "bmi2", "cx16", "f16c", "fma", "lzcnt", "movbe", "popcnt", "sahf", "sse3", "sse4.1", "sse4.2",
    "ssse3", "xsave",
})  # fmt: skip
# The levels of the x86-64 ABI with AVX2 and with AVX-512, by LLVM's name, and the extensions that each guarantees.
_LEVELS = {"x86-64-v3": _V3, "x86-64-v4": _V3 | {"avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"}}


@functools.cache
def list_kernel_modules() -> tuple[str, ...]:
    """List the modules that define numba kernels, without importing them."""
    spec = find_spec("sparkdl.ops.fast")
    assert spec is not None
    names = sorted(module.name for module in pkgutil.iter_modules(spec.submodule_search_locations))
    others = ("sparkdl.optim.fast", "sparkdl.columns._bin_kernel", "sparkdl.columns.text._ngram_kernels")
    return (*(f"sparkdl.ops.fast.{name}" for name in names), *others)


def cpu_name() -> str:
    """Return LLVM's name for the CPU that numba compiles for, such as "znver4"."""
    from llvmlite import binding
    from numba import config

    return str(getattr(config, "CPU_NAME", None) or binding.get_host_cpu_name())


@functools.cache
def cpu_features() -> frozenset[str]:
    """Return the instruction set extensions that numba may use, such as "avx2"."""
    from numba import config
    from numba.core.codegen import get_host_cpu_features

    features = getattr(config, "CPU_FEATURES", None)
    if features is None:
        features = get_host_cpu_features()  # type: ignore[no-untyped-call]
    return frozenset(name[1:] for name in features.split(",") if name.startswith("+"))


@functools.cache
def hash_compile_target() -> str:
    """Hash the CPU, compiler and Python ABI that machine code is generated for.

    The OS release and /proc/cpuinfo are left out: they differ between hosts that can run the same machine code.
    """
    return _hash_target(cpu_name(), cpu_features())


@functools.cache
def _hash_portable_target() -> str | None:
    """Hash the target of the portable machine code that this CPU can use, or return None if there is none.

    A lower level is no substitute, because the callers of kernels choose their tile sizes for this CPU's vectors.
    """
    name = "x86-64-v4" if "avx512f" in cpu_features() else "x86-64-v3"
    return _hash_target(name, _LEVELS[name]) if _LEVELS[name] <= cpu_features() else None


def list_portable_settings() -> list[dict[str, str]]:
    """List the environment variables that make numba compile for each level. Other architectures have no levels."""
    return [
        {"NUMBA_CPU_NAME": name, "NUMBA_CPU_FEATURES": ",".join(f"+{feature}" for feature in sorted(features))}
        for name, features in _LEVELS.items()
        if platform.machine() == "x86_64"
    ]


def _hash_target(name: str, features: frozenset[str]) -> str:
    import llvmlite
    import numba

    versions = sys.implementation.cache_tag, numba.__version__, llvmlite.__version__, np.__version__.split(".")[:2]
    settings = [getattr(numba.config, name, None) for name in NUMBA_SETTINGS]
    return _hash_parts(sys.platform, platform.machine(), name, sorted(features), versions, settings)


@functools.cache
def hash_source(module: str) -> str:
    """Hash the code of a kernel module and of the modules that it takes inline functions or constants from."""
    digests, pending = {}, [module, DECORATORS]
    while pending:
        if (name := pending.pop()) not in digests:
            digests[name], dependencies = _scan_module_source(name)
            pending += dependencies
    return _hash_parts(sorted(digests.items()))


def hash_all_kernels() -> str:
    """Hash the code of all kernel modules."""
    return _hash_parts(*map(hash_source, list_kernel_modules()))


@functools.cache
def _scan_module_source(module: str) -> tuple[str, list[str]]:
    """Return a hash of the module's code, ignoring docstrings, comments and layout, and the module's dependencies."""
    package, _, name = module.rpartition(".")
    try:
        source = pkgutil.get_data(package, f"{name}.py")  # also reads from a --py-files zip
    except OSError:
        source = None
    if source is None:  # installed as bytecode only
        return sparkdl.__version__, []
    tree = ast.parse(source)
    _strip_docstrings(tree)
    dependencies = []
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("sparkdl."):
            if node.module == "sparkdl.ops.fast":
                dependencies += [f"{node.module}.{alias.name}" for alias in node.names]
            elif node.module.startswith(INLINED) or any(alias.name.isupper() for alias in node.names):
                dependencies.append(node.module)
    return _hash_parts(ast.dump(tree)), dependencies


def _strip_docstrings(node: ast.AST) -> None:
    if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
        if ast.get_docstring(node) is not None:
            del node.body[0]
        for child in node.body:
            _strip_docstrings(child)


def _hash_parts(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
