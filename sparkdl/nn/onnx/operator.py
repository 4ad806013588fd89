"""One operator of a model: its inputs, and its attributes as the model's version of ONNX defines them."""

from __future__ import annotations

from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn.onnx.common import DOMAIN, decimal, library

__all__ = ["STANDARD", "Operator"]

STANDARD = ("", "ai.onnx")
HINTS = {"consumed_inputs"}  # attributes that change nothing: memory that early versions allowed to be overwritten


class Operator:
    """What a node says. It remembers what of it has been asked for: nothing that a node says may go unheard."""

    def __init__(self, proto: Any, opset: int) -> None:
        """Raises ValueError where no such operator exists."""
        onnx = library()
        self.proto, self.kind, self.domain = proto, str(proto.op_type), proto.domain  # bytes where it is no text
        self.inputs, self.outputs = list(proto.input), list(proto.output)
        self.name = proto.name or next(filter(None, self.outputs), "")
        self.given = {a.name: onnx.helper.get_attribute_value(a) for a in proto.attribute}
        self.seen: set[str | int] = set(HINTS)  # names of attributes, places of inputs
        self.schema: Any = None
        self.places, self.defaults = dict[str, int](), dict[str, Any]()
        if self.domain == DOMAIN:
            return
        if self.domain not in STANDARD:
            raise self.refused(f"operators of the domain {self.domain!r} are not known")
        try:
            self.schema = onnx.defs.get_schema(self.kind, opset, "")
        except onnx.defs.SchemaError:
            raise self.refused(f"version {opset} of ONNX has no such operator") from None
        self.places = {spec.name: i for i, spec in enumerate(self.schema.inputs)}
        for name, spec in self.schema.attributes.items():
            if spec.default_value.type:
                self.defaults[name] = onnx.helper.get_attribute_value(spec.default_value)

    @property
    def version(self) -> int:
        """The version of ONNX since which the operator is what it is here."""
        return int(self.schema.since_version) if self.schema else 1

    def option(self, name: str) -> Any:
        """The value of an attribute, or its default in this version; None if there is neither. Text as text."""
        self.seen.add(name)
        value = self.given.get(name, self.defaults.get(name))
        if isinstance(value, float):
            return decimal(value)
        return value.decode() if isinstance(value, bytes) else value

    def has(self, i: int) -> bool:
        """Whether the i-th input is given."""
        return i < len(self.inputs) and bool(self.inputs[i])

    def unread(self) -> str:
        """What the node says that nobody has asked for, unless it is the default; "" if nothing."""
        for name, value in self.given.items():
            if name not in self.seen and value != self.defaults.get(name):
                return f"attribute {name} = {value!r}"
        for i, name in enumerate(self.inputs):
            if name and i not in self.seen:
                known = next((key for key, place in self.places.items() if place == i), "")
                return f"input {i} ({known or name})"
        return ""

    def refused(self, why: str) -> ValueError:
        """The error for what has no counterpart here."""
        return InvalidValueError(f"from_onnx: {self.kind} ({self.name}) cannot be read: {why.rstrip('.')}.")
