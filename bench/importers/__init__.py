"""Networks imported from PyTorch and ONNX."""
