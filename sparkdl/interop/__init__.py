"""Conversion of networks from and to foreign formats: PyTorch, Lightning and ONNX."""
