"""File systems, locks and serialization for models, checkpoints and the registry."""

from sparkdl.storage.files import Files, LocalFiles

__all__ = ["Files", "LocalFiles"]
