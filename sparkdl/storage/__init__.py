"""File systems, locks and serialization for models, checkpoints and the registry."""
