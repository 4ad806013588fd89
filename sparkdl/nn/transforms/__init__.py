"""Model transformations: folding, quantization and transfer learning."""
