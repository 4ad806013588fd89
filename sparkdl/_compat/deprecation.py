"""Deprecation warnings, and wrappers that accept the old names of arguments and class members."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import operator
import sys
import warnings
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from sparkdl.errors import InvalidTypeError

T = TypeVar("T")


def warn_deprecated(old: str, new: str) -> None:
    """Emit a DeprecationWarning that points at the first caller outside sparkdl.

    Args:
        old: The deprecated name or usage, as shown in the message.
        new: The replacement to recommend.
    """
    frame = sys._getframe()
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("sparkdl", "importlib", "abc"):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # warnings.warn skips these frames itself
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {new} instead.", DeprecationWarning, stacklevel=level)


def accept_deprecated_arguments(
    renames: Mapping[str, str | None], convert: Callable[[list[Any], dict[str, Any]], None] | None = None
) -> Callable[[T], T]:
    """Return a decorator that lets a function or a class's constructor accept the keywords of earlier releases.

    Args:
        renames: Maps each old keyword to its new name, or to None if `convert` handles it.
        convert: Converts the positional and keyword arguments in place, after keywords have been renamed. It runs
            only for calls that use an old keyword.
    """

    def decorate(target: Any) -> Any:
        if inspect.isclass(target):
            target.__init__ = _wrap_function(target.__init__, renames, convert)  # type: ignore[method-assign]
            return target
        return _wrap_function(target, renames, convert)

    return decorate


def resolve_renamed_argument(function: Any, keywords: dict[str, Any], name: str, value: T) -> T:
    """Return the value of a keyword-only argument that the caller may have passed under its old name.

    A function that calls this receives its old keyword in a `**` parameter, so `alias_arguments` does not wrap it.

    Args:
        function: The calling function.
        keywords: Its `**` parameter, from which the old keyword is removed.
        name: Current name of the argument.
        value: Value of the argument under its current name.

    Raises:
        InvalidTypeError: If both names are used, or a parameter named `**deprecated` holds an unknown keyword.
    """
    if not keywords:
        return value
    parameters = inspect.signature(function).parameters
    if value != parameters[name].default:
        keywords[name] = value
    _rename_keywords(function.__name__, keywords, function.renamed_arguments)
    value = keywords.pop(name, value)
    if keywords and "deprecated" in parameters:
        raise InvalidTypeError(f"{function.__name__}() got an unexpected keyword argument {next(iter(keywords))!r}")
    return value


def add_deprecated_property(cls: type, name: str, replacement: str, getter: Callable[[Any], Any]) -> None:
    """Add a read-only property that warns and recommends `replacement`, and then returns `getter(self)`."""

    def warn_and_get_value(self: Any) -> Any:
        warn_deprecated(f"{cls.__name__}.{name}", replacement)
        return getter(self)

    setattr(cls, name, property(warn_and_get_value, doc=f"Deprecated; use {replacement}."))


def _rename_keywords(
    label: str, keywords: dict[str, Any], renames: Mapping[str, str | None], *, allow_both: bool = False
) -> None:
    """Replace old keywords with their new names in place, with a warning for each."""
    for old, new in renames.items():
        if new is None or old not in keywords:
            continue
        if new in keywords and not allow_both:
            raise InvalidTypeError(f"{label}() got both {new} and its old name {old}. Pass only {new}.")
        warn_deprecated(f"{label}({old}=...)", f"{new}=...")
        keywords[new] = keywords.pop(old)


def _wrap_function(
    function: Callable[..., Any],
    renames: Mapping[str, str | None],
    convert: Callable[[list[Any], dict[str, Any]], None] | None = None,
) -> Callable[..., Any]:
    """Wrap a function so that it accepts old keywords.

    Python rejects an unknown keyword before the function's body runs, so only a wrapper can accept one. The wrapper
    forwards other calls unchanged and leaves no frame in tracebacks, except on Python 3.10, which does not allow that.
    """
    label = function.__qualname__.removesuffix(".__init__")
    old_keywords = frozenset(renames)

    def upgrade_arguments(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
        # dataclasses.replace(obj, old=...) also passes the field's current value under its new name.
        is_dataclass_init = function.__name__ == "__init__" and dataclasses.is_dataclass(args[0])
        _rename_keywords(label, kwargs, renames, allow_both=is_dataclass_init)
        positional = list(args)
        if convert is not None:
            convert(positional, kwargs)
        return tuple(positional)

    @functools.wraps(function)
    def call_with_current_arguments(*args: Any, **kwargs: Any) -> Any:
        if kwargs and not old_keywords.isdisjoint(kwargs):
            args = upgrade_arguments(args, kwargs)
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    aliases = {**getattr(function, "renamed_arguments", {}), **renames}
    signature = _build_signature_with_deprecated_keywords(function, renames)
    vars(call_with_current_arguments).update(__signature__=signature, renamed_arguments=aliases)
    return call_with_current_arguments


def _build_signature_with_deprecated_keywords(
    function: Callable[..., Any], renames: Mapping[str, str | None]
) -> inspect.Signature:
    """Build a function signature that also accepts calls with deprecated keyword names.

    The signature gains `**deprecated`, and required parameters that were renamed get the default `...`.
    """
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    optional = False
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
    if resolve_renamed_argument.__name__ in inspect.unwrap(function).__code__.co_names:
        function.renamed_arguments = renames
        return
    wrapper = _wrap_function(function, renames)
    setattr(owner, name, wrapper if function is target else type(target)(wrapper))


def _accept_old_field_names_in_subclasses(base: Any, renames: Mapping[str, str]) -> None:
    """Make subclasses of an abstract dataclass accept its old field names.

    `dataclass` generates their `__init__` after `__init_subclass__` has run, so it is wrapped on first use.
    """

    def patch_init_and_create_instance(cls: Any, /, *args: Any, **kwargs: Any) -> Any:
        unhandled = renames.keys() & kwargs.keys() - getattr(cls.__init__, "renamed_arguments", {}).keys()
        if unhandled and not unhandled & inspect.signature(cls.__init__).parameters.keys():
            cls.__init__ = _wrap_function(cls.__init__, renames)
        return object.__new__(cls)

    base.__new__ = staticmethod(patch_init_and_create_instance)


def alias_member(cls: type, old: str, new: str) -> None:
    """Add a deprecated alias for a renamed method, property or field to a class.

    `old` is the deprecated name, and `new` is the current name.
    """
    warn = functools.partial(warn_deprecated, f"{cls.__name__}.{old}", f"{cls.__name__}.{new}")
    is_private = old.startswith("_")  # a subclass may use such a name for something else
    target = inspect.getattr_static(cls, new, None)
    function: Any = getattr(target, "__func__", target)

    def get_renamed_member(self: Any) -> Any:
        if is_private and not inspect.isclass(self) and old in getattr(self, "__dict__", ()):
            return vars(self)[old]
        warn()
        if inspect.getattr_static(self, old) is not vars(cls)[old] and hasattr(target, "__get__"):
            # Reached through super() from an override of the old name: dispatching on self would recurse.
            instance, owner = (None, self) if inspect.isclass(self) else (self, type(self))
            inherited = (vars(base) for base in owner.__mro__ if base is cls or old not in vars(base))
            return next(members[new] for members in inherited if new in members).__get__(instance, owner)
        return getattr(self, new)

    def set_renamed_member(self: Any, value: Any) -> None:
        if is_private:
            vars(self)[old] = value
            return
        warn()
        setattr(self, new, value)

    def call_renamed_method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return get_renamed_member(self)(*args, **kwargs)

    call_renamed_method.__name__ = old
    call_renamed_method.__doc__ = get_renamed_member.__doc__ = f"Deprecated alias of `{new}`."
    if isinstance(target, staticmethod):
        forward = functools.update_wrapper(lambda *a, **k: call_renamed_method(cls, *a, **k), function)
        setattr(cls, old, staticmethod(forward))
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
        override = vars(owner)[old]
        if old.startswith("_") and not _can_override(override, getattr(cls, new, None)):
            ignored = f"{cls.__name__}.{old}, which sparkdl does not call as {owner.__name__} defines it,"
            warn_deprecated(ignored, f"{cls.__name__}.{new}")
            return
        warn()
        setattr(subclass, old, override)
        if isinstance(vars(cls).get(new), property):  # the override may be a field, whose value varies by instance
            override = property(operator.attrgetter(old))
        setattr(subclass, new, override)

    cls.__init_subclass__ = classmethod(copy_override_to_new_name)


def _can_override(member: Any, inherited: Any) -> bool:
    """Return False if `member` is a class's own data, or a method without the required arguments of `inherited`."""
    if not inspect.isfunction(member):
        is_data = not callable(member) and not hasattr(member, "__get__")
        return not (isinstance(member, dict | list | set) or (is_data and inspect.isfunction(inherited)))
    try:
        parameters = inspect.signature(inherited).parameters.values()
        required = (p for p in parameters if p.default is p.empty and p.kind < p.VAR_POSITIONAL)
        inspect.signature(member).bind_partial(*required)
    except TypeError:
        return False
    return True
