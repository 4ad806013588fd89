"""Deprecation warnings, and wrappers that accept the old names of arguments and class members."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import operator
import sys
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from sparkdl.errors import InvalidTypeError


def warn_deprecated(old: str, new: str) -> None:
    """Emit a DeprecationWarning that points at the first caller outside sparkdl.

    Args:
        old: The deprecated name or usage, as shown in the message.
        new: The replacement to recommend.
    """
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("sparkdl", "importlib", "abc"):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # warnings.warn skips these frames itself
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {new} instead.", DeprecationWarning, stacklevel=level)


def accept_deprecated_arguments(
    function: Callable[..., Any],
    adapt: Callable[[list[Any], dict[str, Any]], None] | None,
    renames: Mapping[str, str | None],
) -> Callable[..., Any]:
    """Wrap a function so that it accepts calls written for an earlier release.

    Args:
        function: The current function.
        adapt: Converts the positional and keyword arguments in place, after keywords have been renamed.
        renames: Maps each old keyword to its new name, or to None if `adapt` handles it.
    """
    label = function.__qualname__.removesuffix(".__init__")
    renamed = [(old, new) for old, new in renames.items() if new is not None]

    @functools.wraps(function)
    def call_with_current_arguments(*args: Any, **kwargs: Any) -> Any:
        for old, new in renamed:
            if old in kwargs:
                # dataclasses.replace(obj, old=...) also passes the field's current value under its new name.
                if new in kwargs and not (function.__name__ == "__init__" and dataclasses.is_dataclass(args[0])):
                    raise InvalidTypeError(f"{label}() got both {new} and its old name {old}. Pass only {new}.")
                warn_deprecated(f"{label}({old}=...)", f"{new}=...")
                kwargs[new] = kwargs.pop(old)
        positional = list(args)
        if adapt is not None:
            adapt(positional, kwargs)
        return function(*positional, **kwargs)

    aliases = {**getattr(function, "renamed_arguments", {}), **renames}
    vars(call_with_current_arguments).update(
        __signature__=_build_signature_with_deprecated_keywords(function, renames), renamed_arguments=aliases
    )
    return call_with_current_arguments


def _build_signature_with_deprecated_keywords(
    function: Callable[..., Any], renames: Mapping[str, str | None]
) -> inspect.Signature:
    """Build a function signature that also accepts calls with deprecated keyword names.

    The signature gains `**deprecated`, and required parameters that were renamed get the default `...`.
    """
    signature = inspect.signature(function)
    parameters, optional = list(signature.parameters.values()), False
    for index, parameter in enumerate(parameters):
        optional = optional or parameter.name in renames.values()
        if optional and parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            parameters[index] = parameter.replace(default=...)
    if parameters[-1].kind is not inspect.Parameter.VAR_KEYWORD:
        parameters.append(inspect.Parameter("deprecated", inspect.Parameter.VAR_KEYWORD))
    return signature.replace(parameters=parameters)


def alias_arguments(owner: Any, name: str, renames: Mapping[str, str]) -> None:
    """Patch a function, method or class so that it also accepts the deprecated names of its keyword arguments.

    The patched object is the attribute `name` of the module or class `owner`. `renames` maps old names to new ones.
    """
    target = inspect.getattr_static(owner, name)
    if inspect.isclass(target):
        if inspect.isabstract(target) and dataclasses.is_dataclass(target):
            _accept_old_field_names_in_subclasses(target, renames)
        owner, name, target = target, "__init__", target.__init__
    function = getattr(target, "__func__", target)
    wrapper = accept_deprecated_arguments(function, None, renames)
    setattr(owner, name, wrapper if function is target else type(target)(wrapper))


def _accept_old_field_names_in_subclasses(base: Any, renames: Mapping[str, str]) -> None:
    """Make subclasses of an abstract dataclass accept its old field names.

    `dataclass` generates their `__init__` after `__init_subclass__` has run, so it is wrapped on first use.
    """

    def patch_init_and_create_instance(cls: Any, /, *args: Any, **kwargs: Any) -> Any:
        unhandled = renames.keys() & kwargs.keys() - getattr(cls.__init__, "renamed_arguments", {}).keys()
        if unhandled and not unhandled & inspect.signature(cls.__init__).parameters.keys():
            cls.__init__ = accept_deprecated_arguments(cls.__init__, None, renames)
        return object.__new__(cls)

    base.__new__ = staticmethod(patch_init_and_create_instance)


def alias_member(cls: type, old: str, new: str) -> None:
    """Add a deprecated alias for a renamed method, property or field to a class.

    `old` is the deprecated name, and `new` is the current name.
    """
    warn = functools.partial(warn_deprecated, f"{cls.__name__}.{old}", f"{cls.__name__}.{new}")
    target = inspect.getattr_static(cls, new, None)
    function: Any = getattr(target, "__func__", target)

    def get_renamed_member(self: Any) -> Any:
        warn()
        if inspect.getattr_static(self, old) is not vars(cls)[old] and hasattr(target, "__get__"):
            # Reached through super() from an override of the old name: dispatching on self would recurse.
            instance, owner = (None, self) if inspect.isclass(self) else (self, type(self))
            inherited = (vars(base) for base in owner.__mro__ if base is cls or old not in vars(base))
            return next(members[new] for members in inherited if new in members).__get__(instance, owner)
        return getattr(self, new)

    def set_renamed_member(self: Any, value: Any) -> None:
        warn()
        setattr(self, new, value)

    def call_renamed_method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return get_renamed_member(self)(*args, **kwargs)

    call_renamed_method.__name__ = old
    call_renamed_method.__doc__ = get_renamed_member.__doc__ = f"Deprecated alias of `{new}`."
    if isinstance(target, staticmethod):
        setattr(
            cls,
            old,
            staticmethod(functools.update_wrapper(lambda *a, **k: call_renamed_method(cls, *a, **k), function)),
        )
    elif isinstance(target, classmethod) or inspect.isfunction(target):
        functools.update_wrapper(call_renamed_method, function, assigned=())  # copies the signature
        vars(call_renamed_method).pop("__isabstractmethod__", None)
        setattr(cls, old, classmethod(call_renamed_method) if isinstance(target, classmethod) else call_renamed_method)
    else:
        setattr(cls, old, property(get_renamed_member, set_renamed_member))
    _redirect_deprecated_method_overrides(cls, old, new, warn)


def _redirect_deprecated_method_overrides(cls: Any, old: str, new: str, warn: Callable[[], None]) -> None:
    """Keep subclasses working that override a method or property under its deprecated name (`old`).

    The override is also installed under the current name (`new`), which is the only name that sparkdl calls.
    """
    previous = vars(cls).get("__init_subclass__")

    def copy_override_to_new_name(subclass: Any, /, **kwargs: Any) -> None:
        (previous.__get__(None, subclass) if previous else super(cls, subclass).__init_subclass__)(**kwargs)
        owner = next(base for base in subclass.__mro__ if vars(base).keys() & {old, new})  # may be a mixin
        if owner is cls or new in vars(owner):
            return
        warn()
        override = vars(owner)[old]
        setattr(subclass, old, override)
        if isinstance(vars(cls).get(new), property):  # the override may be a field, whose value varies by instance
            override = property(operator.attrgetter(old))
        setattr(subclass, new, override)

    cls.__init_subclass__ = classmethod(copy_override_to_new_name)
