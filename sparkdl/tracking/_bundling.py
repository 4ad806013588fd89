"""Copying of the Python sources that a logged model needs."""

from __future__ import annotations

import ast
import pkgutil
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Any

# Spark puts its own packages on the path as zip files, where they look like a user's.
NEVER_COPIED = {"__main__", "sparkdl", "pyspark", "py4j", *sys.stdlib_module_names}
FALSE_ON_IMPORT = ("TYPE_CHECKING", "typing.TYPE_CHECKING", "__name__ == '__main__'")
IMPORT_FUNCTIONS = ("import_module", "__import__")


def copy_package(package: Any, target: Path) -> None:
    """Copy a Python package with its data files from a folder or zip file to `target`."""
    target.mkdir()
    for entry in package.iterdir():
        if not entry.is_dir():
            (target / entry.name).write_bytes(entry.read_bytes())
        elif entry.name.isidentifier() and entry.name != "__pycache__":
            copy_package(entry, target / entry.name)


def copy_imported_modules(modules: Collection[str], target: Path) -> None:
    """Copy the sources of `modules` and of what they import, directly or not, to `target`. No module is executed.

    Installed libraries are left out, unless one of `modules` belongs to them.
    """
    own = {name.partition(".")[0] for name in modules}
    pending = set(modules)
    seen = {""}
    while pending:
        name = pending.pop()
        seen.add(name)
        spec = _find_module(name, own)
        if spec is None:
            continue
        pending.add(name.rpartition(".")[0])
        if (source := _read_source(spec)) is not None:
            stem = name if spec.submodule_search_locations is None else f"{name}.__init__"
            path = target / f"{stem.replace('.', '/')}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(source)
            with suppress(SyntaxError):  # an optional module for another Python version
                pending.update(_list_imports(ast.parse(source), spec.parent or ""))
        pending -= seen


def _read_source(spec: Any) -> bytes | None:
    """Return a module's source, or None for a namespace package, an extension or bare bytecode."""
    with suppress(OSError):
        if (path := str(spec.origin).removesuffix("c")).endswith(".py"):  # a zip file may hold the .pyc as well
            return bytes(spec.loader.get_data(path))
    return None


def _find_module(name: str, own: Collection[str]) -> ModuleSpec | None:
    """Locate a user-defined module. Unlike `find_spec`, this does not import the module's packages."""
    parent = name.rpartition(".")[0]
    if parent:
        folders = getattr(_find_module(parent, own), "submodule_search_locations", None) or ()
        specs = [spec for finder in map(pkgutil.get_importer, folders) if finder and (spec := finder.find_spec(name))]
        loaded = getattr(sys.modules.get(name), "__spec__", None)  # it has all folders of a namespace package
        return (loaded or specs[0]) if specs else None
    if name in NEVER_COPIED and name not in own:
        return None
    spec = getattr(sys.modules[name], "__spec__", None) if name in sys.modules else find_spec(name)
    if spec is None or name in own:
        return spec
    locations = spec.submodule_search_locations or [str(spec.origin)]
    is_installed = any(any(Path(location).parent.glob("*.dist-info")) for location in locations)
    return None if is_installed else spec


def _list_imports(node: ast.AST, package: str) -> Iterator[str]:
    """Yield each name that code in `package` may import as a module, also from within its functions."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        with suppress(ImportError):  # a relative import beyond the top-level package
            base = resolve_name("." * node.level + (node.module or ""), package)
            names = [alias.name for alias in node.names]
            members = getattr(sys.modules.get(base), "__all__", ()) if names == ["*"] else names
            yield from (base, *(f"{base}.{member}" for member in members))
    elif isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in IMPORT_FUNCTIONS:
        name, anchor, *_ = [*(getattr(argument, "value", None) for argument in node.args), None, None]
        if isinstance(name, str):
            with suppress(ImportError):
                yield resolve_name(name, anchor if isinstance(anchor, str) else package)
        else:  # training has imported the module whose name is computed
            yield from [loaded for loaded in [*sys.modules] if loaded.startswith(f"{package.partition('.')[0]}.")]
    is_skipped = isinstance(node, ast.If) and ast.unparse(node.test) in FALSE_ON_IMPORT
    for child in node.orelse if isinstance(node, ast.If) and is_skipped else ast.iter_child_nodes(node):
        yield from _list_imports(child, package)
