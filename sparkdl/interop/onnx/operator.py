"""Access to an ONNX node's inputs and attributes, with the defaults of the model's opset."""

from __future__ import annotations

from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import DOMAIN, require_onnx_package, to_shortest_decimal

STANDARD = ("", "ai.onnx")
HINTS = {"consumed_inputs"}  # a memory hint in early opsets that does not affect the result


class OnnxNode:
    """An ONNX node that records which attributes and inputs were read, so that none is silently ignored."""

    def __init__(self, proto: Any, opset: int) -> None:
        """Look up the node's schema. Raise ValueError if the opset has no such operator."""
        onnx = require_onnx_package()
        self.proto, self.kind, self.domain = proto, str(proto.op_type), proto.domain  # op_type may be bytes
        self.inputs, self.outputs = list(proto.input), list(proto.output)
        self.name = proto.name or next(filter(None, self.outputs), "")
        self.attribute_values = {a.name: onnx.helper.get_attribute_value(a) for a in proto.attribute}
        self.seen: set[str | int] = set(HINTS)  # attribute names and input positions
        self.schema: Any = None
        self.places, self.defaults = dict[str, int](), dict[str, Any]()
        if self.domain == DOMAIN:
            return
        if self.domain not in STANDARD:
            raise self.build_import_error(
                f"operators of the domain {self.domain!r} are not supported. Export the model with standard ONNX "
                "operators only"
            )
        try:
            self.schema = onnx.defs.get_schema(self.kind, opset, "")
        except onnx.defs.SchemaError:
            raise self.build_import_error(
                f"the operator does not exist in opset {opset}. Export the model again with an opset that has it"
            ) from None
        self.places = {spec.name: i for i, spec in enumerate(self.schema.inputs)}
        for name, spec in self.schema.attributes.items():
            if spec.default_value.type:
                self.defaults[name] = onnx.helper.get_attribute_value(spec.default_value)

    @property
    def version(self) -> int:
        """The opset that introduced this version of the operator."""
        return int(self.schema.since_version) if self.schema else 1

    def get_attribute(self, name: str) -> Any:
        """Return an attribute's value, else its default, else None. Bytes are decoded to a string."""
        self.seen.add(name)
        value = self.attribute_values.get(name, self.defaults.get(name))
        if isinstance(value, float):
            return to_shortest_decimal(value)
        return value.decode() if isinstance(value, bytes) else value

    def has_input(self, i: int) -> bool:
        """Return whether input i is present."""
        return i < len(self.inputs) and bool(self.inputs[i])

    def describe_ignored_argument(self) -> str:
        """Name the first input or non-default attribute of this ONNX node that the import did not use, or return ""."""
        for name, value in self.attribute_values.items():
            if name not in self.seen and value != self.defaults.get(name):
                return f"attribute {name} = {value!r}"
        for i, name in enumerate(self.inputs):
            if name and i not in self.seen:
                input_name = next((key for key, place in self.places.items() if place == i), "")
                return f"input {i} ({input_name or name})"
        return ""

    def build_import_error(self, why: str) -> ValueError:
        """Build the error for a node that cannot be imported."""
        return InvalidValueError(f"from_onnx: {self.kind} ({self.name}) cannot be read: {why.rstrip('.')}.")
