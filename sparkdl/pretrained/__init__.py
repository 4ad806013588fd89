"""Pretrained text and image encoders from the Hugging Face Hub or a local folder, without PyTorch."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.pretrained.encoder import Encoder
    from sparkdl.pretrained.loading import load

export_lazily(__name__)

__all__ = ["Encoder", "load"]
