"""Convert plain data to frozen dataclasses and back.

Supported annotations are bool, int, float, str, Literal, unions, tuple, list, Sequence, Mapping[str, X], dataclasses,
the abstract types registered with a Schema, and `Annotated[X, ...]` with an Interval, PATH or Inline. Values with any
other annotation pass through unchanged. Errors have the form `FILE: KEY must be RULE; got VALUE.`
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, dataclass, field, fields, is_dataclass
from typing import Annotated, Any, NamedTuple, cast, get_args, get_origin

from sparkdl._base.codec.annotations import (
    LISTS,
    MAPPINGS,
    UNIONS,
    ConfigKey,
    _resolve_annotations,
    describe_type,
    get_field_default,
    is_variable_length_sequence,
    list_config_keys,
    matches_outer_type,
    split_annotated,
    split_union,
)
from sparkdl._base.codec.location import ConfigLocation, format_choices, format_value, resolve_path
from sparkdl._base.fields import PATH, Interval
from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.omissions import resolve_field
from sparkdl._base.text import match_name
from sparkdl.errors import ConfigError, InvalidValueError


class NotSerializableError(InvalidValueError):
    """An object cannot be converted to plain data, because its class is not registered or a field holds code."""


class ClassRegistry(NamedTuple):
    """A registry of classes that a configuration selects by name, as `"adam"` or `{"name": "adam", "lr": 0.01}`.

    Args:
        classes: The classes by name.
        tag: The key that holds the name.
        usual: Default name for a mapping without `tag`.
        find_custom: Looks up a name that is not in `classes`. If given, unregistered dataclasses are written under
            the name "module:Class".
    """

    classes: Mapping[str, Any]
    tag: str = "name"
    usual: str | None = None
    find_custom: Callable[[str, ConfigLocation], type] | None = None

    def infer_class_name(self, table: Mapping[str, Any], where: ConfigLocation) -> str:
        """Choose the class for a configuration section that does not name one.

        Args:
            table: Constructor arguments without a class name.
            where: Location for error messages.

        Returns:
            The name of the default class, such as "adam".

        Raises:
            ConfigError: If there is no default or the keys belong to other classes.
        """
        tag = where.locate_child(self.tag)
        if self.usual is None:
            raise tag.build_missing_key_error(format_choices(self.classes, python=where.python))
        matching = [name for name, cls in self.classes.items() if table.keys() <= list_config_keys(cls).keys()]
        if matching and self.usual not in matching:
            raise tag.build_missing_key_error(format_choices(matching, python=where.python))
        return self.usual

    def find_class(self, name: object, where: ConfigLocation) -> type[Any]:
        """Look up a class by the name that configurations use for it.

        Args:
            name: A name such as "adam".
            where: Location for error messages.

        Returns:
            The registered class, or else the class that `find_custom` returns.

        Raises:
            ConfigError: If the name is unknown.
        """
        if isinstance(name, str) and name in self.classes:
            return self.classes[name]  # type: ignore[no-any-return]
        if isinstance(name, str) and self.find_custom is not None:
            return self.find_custom(name, where)
        raise where.locate_child(self.tag).build_choice_error(self.classes, name)

    def find_name(self, cls: type) -> str:
        """Look up the name that identifies a class in configurations and saved models.

        Args:
            cls: The class of the object being serialized.

        Returns:
            The registered name, or "module:Class" for an unregistered dataclass if `find_custom` is set.

        Raises:
            NotSerializableError: If the class is neither registered nor an accepted custom dataclass.
        """
        if name := self._find_registered_name(cls):
            return name
        if self.find_custom is None:
            reason = f"it is not one of {', '.join(self.classes)}"
        elif not is_dataclass(cls):
            reason = "it is not a dataclass. Decorate the class with @dataclass(frozen=True)"
        else:
            return f"{cls.__module__}:{cls.__qualname__}"
        raise NotSerializableError(f"{cls.__module__}.{cls.__qualname__} cannot be serialized: {reason}.")

    def _find_registered_name(self, cls: type) -> str | None:
        if cls in (dict, str):
            return None
        # A copy would forget what it has imported.
        registry = self.classes if isinstance(self.classes, LazyRegistry) else LazyRegistry(self.classes)
        return next((name for name, known in registry.data.items() if known is cls), None) or registry.find_name(cls)

    def drop_keys_of_replaced_class(
        self, name: str, arguments: Mapping[str, Any], where: ConfigLocation
    ) -> dict[str, Any]:
        """Drop the constructor arguments that no longer apply after a `--set` override selected another class.

        Args:
            name: Name of the class that is now selected.
            arguments: Constructor arguments after applying the overrides.
            where: Location of the section, which also records its overrides.

        Returns:
            A copy of the arguments, without the file's keys that only the replaced class accepts.
        """
        if where.key not in where.overridden:
            return dict(arguments)
        old = self.classes.get(match_name(str(where.overridden[where.key].file.get(self.tag)), self.classes))
        new_keys, old_keys = list_config_keys(self.classes[name]), list_config_keys(old) if old else {}
        table = where.drop_keys_of_replaced_class({self.tag: name, **arguments}, self.tag, new_keys, old_keys)
        return {key: value for key, value in table.items() if key != self.tag}


class Codec(NamedTuple):
    """A pair of functions that convert one type to and from configuration data (dicts, lists and scalars).

    Args:
        read: Builds the object from plain data and its location.
        write: Converts the object to plain data.
    """

    read: Callable[[Any, ConfigLocation], Any]
    write: Callable[[Any], Any]


@dataclass(frozen=True)
class Schema:
    """Converter between dataclasses and plain data (dicts, lists, numbers and strings).

    Args:
        choices: For each base type, such as Optimizer, its subclasses by name or its custom conversion functions.
        tagged: If given, field annotations are ignored and every nested mapping must name one of these classes. Saved
            models use this form, because a custom layer's annotations may be inexact or unresolvable.
        short_names: Further names that are read but never written, each with its class and the arguments that it fixes.
        omit_defaults: Whether `dump` leaves out fields that have their default value.
        spelled_out: The classes whose omitted fields `dump` writes with their plain defaults.
    """

    choices: Mapping[Any, ClassRegistry | Codec] = field(default_factory=dict)
    tagged: ClassRegistry | None = field(default=None, kw_only=True)
    short_names: Mapping[str, tuple[type, Mapping[str, Any]]] = field(default_factory=dict, kw_only=True)
    omit_defaults: bool = field(default=False, kw_only=True)
    spelled_out: tuple[type, ...] = field(default=(), kw_only=True)

    def convert_argument(self, target_type: Any, value: Any, name: str) -> Any:
        """Convert an argument given as an object, a dict or a name. Errors use Python's terms, not TOML's.

        Args:
            target_type: The expected class or annotation.
            value: The caller's value. An instance of `target_type` is returned unchanged.
            name: The argument's name, for error messages.

        Returns:
            An instance of `target_type`.

        Raises:
            ConfigError: If a key is unknown or missing, or a value is invalid.
        """
        where = ConfigLocation("", name, python=True)
        where.check_nesting_depth(value)
        return self.convert(target_type, value, where)

    def build_dataclass[T](self, cls: type[T], table: Mapping[str, Any], where: ConfigLocation) -> T:
        """Construct a dataclass from a mapping.

        Args:
            cls: The dataclass to construct.
            table: Field values as plain data.
            where: Location for error messages.

        Returns:
            An instance of `cls`.

        Raises:
            ConfigError: If a key is unknown, missing or invalid.
        """
        keys = self._list_dataclass_keys(cls)
        values: dict[tuple[str, ...], Any] = {}
        private = {f.name for f in fields(cast(Any, cls)) if f.name.startswith("_")}  # which `asdict` copies too
        for name in table:
            if name not in keys and not (where.python and name in private):
                raise where.build_unknown_key_error(str(name), keys)
        for name, key in keys.items():
            if name in table:
                values[key.path] = self.convert(key.kind, table[name], where.locate_child(name))
            elif key.required:
                raise where.locate_child(name).build_missing_key_error(describe_type(key.kind, python=where.python))
        return self._construct_dataclass(cls, values, (), where)

    def convert(self, target_type: Any, value: Any, where: ConfigLocation) -> Any:
        """Validate plain data, such as parsed TOML, and convert it to a given type.

        Args:
            target_type: The target type annotation.
            value: The data to convert.
            where: Location for error messages.

        Returns:
            A value of type `target_type`.

        Raises:
            ConfigError: If the value does not match the annotation.
        """
        plain, markers = split_annotated(target_type)
        origin, args = get_origin(plain), get_args(plain)
        if plain in type(value).__mro__ and (is_dataclass(plain) or plain in self.choices):
            return value
        if choice := self._find_type_codec(target_type):
            return self._deserialize_with_codec(choice, value, where)
        if self.tagged and isinstance(value, Mapping):
            return self._deserialize_with_codec(self.tagged, value, where)
        if self.tagged and isinstance(value, list | tuple):
            return tuple(self.convert(Any, item, where.locate_child(i)) for i, item in enumerate(value))
        if where.python and (origin is not None or plain in (bool, int, float, str)):
            value = _to_builtin(value)
        if origin in UNIONS:
            return None if value is None and type(None) in args else self._deserialize_union(target_type, value, where)
        if not matches_outer_type(plain, value):
            listed = origin in LISTS and args[0] is str and isinstance(value, str) and not {*value} & {*'["'}
            hint = f" Write {format_value([part.strip() for part in value.split(',')])}." if listed else ""
            raise where.build_value_error(describe_type(target_type, python=where.python), value, hint)
        if is_dataclass(plain):
            return self.build_dataclass(plain, value, where)  # type: ignore[arg-type]
        if origin in LISTS:
            kinds = args[:1] * len(value) if is_variable_length_sequence(plain) else args
            items = (self.convert(kinds[i], item, where.locate_child(i)) for i, item in enumerate(value))
            return list(items) if origin is list else tuple(items)
        if origin in MAPPINGS:
            return {key: self.convert(args[1], item, where.locate_child(key)) for key, item in value.items()}
        return _deserialize_scalar(plain, markers, value, where)

    def dump(self, value: Any, annotation: Any = Any) -> Any:
        """Convert an object to plain data that `convert` turns back into an equal object.

        Args:
            value: The object to convert.
            annotation: The object's type annotation, which selects the conversion to use.

        Returns:
            Nested dicts, lists and scalars.

        Raises:
            NotSerializableError: If the object, or one nested in it, has no representation in this schema.
        """
        if annotation is Any and type(value) in (bool, int, float, str):
            return value
        choice = next((choice for member in split_union(annotation) if (choice := self._find_type_codec(member))), None)
        if isinstance(choice, Codec):
            return choice.write(value)
        if choice is not None or (is_dataclass(value) and not isinstance(value, type)):
            family = choice or self.tagged
            return ({family.tag: family.find_name(type(value))} if family else {}) | self._dataclass_to_dict(value)
        members = (split_annotated(member)[0] for member in split_union(annotation))
        if isinstance(value, list | tuple):
            item_kind = next((get_args(plain)[0] for plain in members if get_origin(plain) in LISTS), Any)
            return [self.dump(item, item_kind) for item in value]
        if isinstance(value, Mapping) and not self.tagged:
            item_kind = next((get_args(plain)[1] for plain in members if get_origin(plain) in MAPPINGS), Any)
            return {key: self.dump(item, item_kind) for key, item in value.items()}
        value = _to_builtin(value) if getattr(value, "ndim", None) == 0 else value
        if self.tagged and not isinstance(value, bool | int | float | str | None):
            raise NotSerializableError(f"{value!r} cannot be serialized. Use numbers, strings or dataclasses.")
        return value

    def _dataclass_to_dict(self, obj: Any) -> dict[str, Any]:
        table: dict[str, Any] = {}
        defaults = {f.name: get_field_default(f) for f in fields(obj)} if self.omit_defaults else {}
        for name, key in self._list_dataclass_keys(type(obj)).items():
            owner = functools.reduce(getattr, key.path[:-1], obj)
            read = resolve_field if isinstance(owner, self.spelled_out) else getattr
            value, default = read(owner, key.path[-1]), defaults.get(name, MISSING)
            if value is default or (value is None and not self.tagged):  # TOML has no null
                continue
            try:
                data = self.dump(value, key.kind)
                if default is MISSING or data != self.dump(default, key.kind):
                    table[name] = data
            except NotSerializableError as e:
                raise NotSerializableError(f"{type(obj).__name__}.{name}: {e}") from None
        return table

    def _list_dataclass_keys(self, cls: type) -> dict[str, ConfigKey]:
        if self.tagged:
            return {f.name: ConfigKey((f.name,), Any, get_field_default(f) is MISSING) for f in fields(cls) if f.init}
        return list_config_keys(cls)

    def _find_type_codec(self, annotation: Any) -> ClassRegistry | Codec | None:
        plain = split_annotated(annotation)[0]
        # An abstract class, such as one kind of layer, is chosen like its base.
        kinds = plain.__mro__ if inspect.isabstract(plain) else (plain,)
        return next((self.choices[kind] for kind in kinds if kind in self.choices), None)

    def _deserialize_with_codec(self, codec: ClassRegistry | Codec, value: Any, location: ConfigLocation) -> Any:
        if isinstance(codec, Codec):
            return codec.read(value, location)
        if codec._find_registered_name(type(value)):
            return value
        if not isinstance(value, str | Mapping):
            raise location.build_value_error(f"a name or {location.mapping_type_name}", value)
        short = {name: cls for name, (cls, _) in self.short_names.items() if codec._find_registered_name(cls)}
        codec = codec._replace(classes=LazyRegistry(codec.classes) | short) if short else codec
        arguments = {codec.tag: value} if isinstance(value, str) else dict(value)
        name = arguments.pop(codec.tag) if codec.tag in arguments else codec.infer_class_name(arguments, location)
        if isinstance(name, str) and not self.tagged:  # a saved model has exact names
            name = match_name(name, codec.classes)
        cls = codec.find_class(name, location)
        arguments = codec.drop_keys_of_replaced_class(name, arguments, location)
        for key, fixed in (self.short_names[name][1] if name in short else {}).items():
            # A name from `--set` replaces the value that the file has.
            changed = location.overridden[location.key].keys if location.key in location.overridden else ()
            if arguments.get(key, fixed) != fixed and (codec.tag not in changed or key in changed):
                hint = f" The name {format_value(name)} fixes that value. Remove {key}, or choose another name."
                raise location.locate_child(key).build_value_error(format_value(fixed), arguments[key], hint)
            arguments[key] = fixed
        return self.build_dataclass(cls, arguments, location)

    def _deserialize_union(self, annotation: Any, value: Any, location: ConfigLocation) -> Any:
        """Convert a value to the first matching type of a union annotation.

        If only one type is a candidate, that type's own error is raised, because it is more specific.
        """
        members = split_union(annotation)
        candidates = [
            m for m in members if self._find_type_codec(m) or matches_outer_type(split_annotated(m)[0], value)
        ]
        if len(candidates) == 1 and (self._find_type_codec(candidates[0]) or isinstance(value, Mapping | list | tuple)):
            return self.convert(candidates[0], value, location)
        for member in candidates:
            try:
                return self.convert(member, value, location)
            except ConfigError:
                continue
        raise location.build_value_error(describe_type(annotation, python=location.python), value)

    def _construct_dataclass[T](
        self, cls: type[T], values: Mapping[tuple[str, ...], Any], path: tuple[str, ...], location: ConfigLocation
    ) -> T:
        """Instantiate a dataclass from parsed field values, including nested dataclasses with flattened keys."""
        arguments = {}
        for name in dict.fromkeys(p[len(path)] for p in values if p[: len(path)] == path):
            if (field_path := (*path, name)) in values:
                arguments[name] = values[field_path]
            else:
                field_class = split_annotated(_resolve_annotations(cast(type, cls))[name])[0]
                arguments[name] = self._construct_dataclass(field_class, values, field_path, location)
        try:
            return cls(**arguments)
        except (TypeError, ValueError) as e:
            raise location.wrap_error(e, self._list_dataclass_keys(cls)) from e


def _to_builtin(value: Any) -> Any:
    """Convert paths, NumPy values and pandas indexes to built-in types."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return value.tolist() if hasattr(value, "tolist") else value


def _deserialize_scalar(
    scalar_type: Any, annotated_metadata: Iterable[Any], value: Any, location: ConfigLocation
) -> Any:
    """Validate a scalar configuration value against its annotated range, and return the converted value.

    Integers become floats where a float is expected. Relative paths are resolved against the configuration's folder.
    """
    # This rejects NaN, infinity, and an integer too large for a float.
    if scalar_type is float and not abs(value) <= sys.float_info.max:
        raise location.build_value_error("a finite number", value)
    is_empty_path = PATH in annotated_metadata and not value
    if is_empty_path or not all(value in m for m in annotated_metadata if isinstance(m, Interval)):
        raise location.build_value_error(describe_type(Annotated[(scalar_type, *annotated_metadata)]), value)
    if PATH in annotated_metadata:
        return resolve_path(value, location.folder)
    return float(value) if scalar_type is float and not isinstance(value, float) else value
