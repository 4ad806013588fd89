"""Import and export networks in ONNX format. Requires the `onnx` extra."""

from sparkdl.nn.onnx.read import Imported, from_onnx
from sparkdl.nn.onnx.write import to_onnx

__all__ = ["Imported", "from_onnx", "to_onnx"]
