"""Reading and writing checkpoints and saved models."""
