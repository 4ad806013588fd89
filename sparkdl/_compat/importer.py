"""Import hook that keeps deprecated module paths and names working, as listed in `sparkdl._compat.aliases`.

The hook redirects old module paths, and adds a module's deprecated names right after the module has been executed. This
keeps deprecated names out of the modules' source code and imports nothing before it is needed.
"""

from __future__ import annotations

import dis
import functools
import importlib.util
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, TypeVar

from sparkdl._compat.aliases import MOVED_MODULES, RENAMED_ARGUMENTS, RENAMED_MEMBERS, RENAMED_NAMES
from sparkdl._compat.deprecation import alias_arguments, alias_member, warn_deprecated

T = TypeVar("T")


def resolve_moved_module(path: str) -> str:
    """Translate the import path of a module that may have been moved to its current import path.

    The path is unchanged if the module was replaced by a package of the same name.
    """
    while path in MOVED_MODULES and not MOVED_MODULES[path].startswith(f"{path}."):
        path = MOVED_MODULES[path]
    return path


def _group_by_module(aliases: Mapping[str, T]) -> dict[str, dict[str, T]]:
    groups: dict[str, dict[str, T]] = {}
    for key, value in aliases.items():
        module, _, name = key.partition(":")
        groups.setdefault(resolve_moved_module(module), {})[name] = value
    return groups


_NAMES = _group_by_module(RENAMED_NAMES)
_MEMBERS = _group_by_module(RENAMED_MEMBERS)
_ARGUMENTS = _group_by_module(RENAMED_ARGUMENTS)
_MODULES_WITH_ALIASES = {*_NAMES, *_MEMBERS, *_ARGUMENTS, *(path.rpartition(".")[0] for path in MOVED_MODULES)}


def install_aliases() -> None:
    """Install the import hook that keeps deprecated module paths and names working.

    Modules that are already imported receive their deprecated names immediately.
    """
    if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _AliasFinder())
        for path in _MODULES_WITH_ALIASES & sys.modules.keys():
            _add_deprecated_names(sys.modules[path])


def list_public_names(module: ModuleType) -> list[str]:
    """List a module's current public names.

    Args:
        module: An imported sparkdl module or package.

    Returns:
        The module's `__all__` without deprecated aliases.
    """
    return [name for name in getattr(module, "__all__", ()) if name not in _NAMES.get(module.__name__, ())]


def build_forwarding_getattr(package: str) -> Callable[[str], Any]:
    """Keep imports working for a module that was replaced by a package of the same name.

    Args:
        package: Dotted name of the package.

    Returns:
        A `__getattr__` function for the package, which looks names up in the original module's new location.
    """

    def get_from_moved_module(name: str) -> Any:
        if name == "__all__" or (name[:1] != "_" and importlib.util.find_spec(f"{package}.{name}") is None):
            return getattr(importlib.import_module(resolve_moved_module(MOVED_MODULES[package])), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get_from_moved_module


class _AliasFinder:
    """Import finder that intercepts imports of moved modules and of modules that have deprecated names."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if resolve_moved_module(name) != name:  # the other finders would load a moved package's modules a second time
            return ModuleSpec(name, _MovedModuleLoader())  # type: ignore[arg-type]
        if name not in _MODULES_WITH_ALIASES and name not in MOVED_MODULES:
            return None
        # Only finders behind this one are asked: other import hooks may delegate in the same way.
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) and spec.loader:
                spec.loader = _AliasingLoader(spec)  # type: ignore[assignment]
                return spec
        return None


class _AliasingLoader:
    """Import loader that loads a module normally and then adds its deprecated names."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        _add_deprecated_names(module)


class _MovedModuleLoader:
    """Loader that registers a module under its old path, so that both paths give the same object."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old, new = module.__name__, resolve_moved_module(module.__name__)
        if "._" not in old:  # only pickles name a private module
            warn_deprecated(f"The module {old}", new)
        sys.modules[old] = importlib.import_module(new)
        parent, _, name = old.rpartition(".")
        if name in vars(sys.modules[parent]):
            _prevent_submodule_shadowing(sys.modules[parent], name)


def _prevent_submodule_shadowing(package: ModuleType, protected_name: str) -> None:
    """Stop the import system from replacing a function, such as `data.augment`, with the module of the same name."""

    class PackageWithProtectedAttribute(ModuleType):
        def __setattr__(self, name: str, value: Any) -> None:
            if name == protected_name:
                name, value = "__class__", ModuleType
            super().__setattr__(name, value)

    package.__class__ = PackageWithProtectedAttribute


def _add_deprecated_names(module: ModuleType) -> None:
    for path, renames in _ARGUMENTS.get(module.__name__, {}).items():
        *owners, name = path.split(".")
        alias_arguments(functools.reduce(getattr, owners, module), name, renames)
    for path, new in _MEMBERS.get(module.__name__, {}).items():
        owner, old = path.split(".")
        alias_member(getattr(module, owner), old, new)
    namespace = vars(module)
    fallback = namespace.get("__getattr__")
    namespace["__getattr__"] = functools.partial(_resolve_deprecated_attribute, module.__name__, fallback)
    if "__path__" in namespace and "__all__" in namespace:  # `from package import *` keeps providing the old names
        namespace["__all__"] = [*list_public_names(module), *_NAMES.get(module.__name__, ())]


def _resolve_deprecated_attribute(module: str, fallback: Callable[[str], Any] | None, name: str) -> Any:
    """Return the object that a deprecated module attribute now refers to, with a deprecation warning.

    Names that are not deprecated are passed to `fallback`, the module's original `__getattr__`.
    """
    path = f"{module}.{name}"
    if target := _NAMES.get(module, {}).get(name):
        home, _, new = target.rpartition(":")
        home = resolve_moved_module(home or module)
        if not _is_lookup_by_import_system(sys._getframe(1)):
            is_private = home.endswith("._deprecated") or new.startswith("_")
            warn_deprecated(path, "your own implementation" if is_private else f"{home}.{new}")
        return functools.reduce(getattr, new.split("."), importlib.import_module(home))
    if resolve_moved_module(path) != path:
        return importlib.import_module(path)
    if fallback is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return fallback(name)


def _is_lookup_by_import_system(frame: FrameType) -> bool:
    """Return whether a module attribute is being read by importlib or by `from ... import *`.

    Such reads get no deprecation warning, because the user did not write the deprecated name.
    """
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return "importlib._bootstrap" in frame.f_code.co_filename or instruction in ("IMPORT_STAR", "CALL_INTRINSIC_1")
