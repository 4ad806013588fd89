"""Import and export networks in ONNX format. Requires the `onnx` extra."""

from sparkdl.interop.onnx.read import ImportedNetwork, from_onnx
from sparkdl.interop.onnx.write import to_onnx

__all__ = ["ImportedNetwork", "from_onnx", "to_onnx"]
