"""Conversion between ONNX graphs and layers. `sparkdl.nn.onnx` has the public names."""
