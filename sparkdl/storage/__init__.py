"""File systems, locks and serialization for models, checkpoints and the registry."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.storage.files import Files, LocalFiles

export_lazily(__name__)

__all__ = ["Files", "LocalFiles"]
