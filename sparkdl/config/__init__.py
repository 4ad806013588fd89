"""Load and validate TOML configurations as frozen dataclasses."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily
from sparkdl.config.load import load

if TYPE_CHECKING:
    from sparkdl.config.changes import apply_overrides
    from sparkdl.config.load import from_dict, to_dict
    from sparkdl.config.sections import Config

export_lazily(__name__)

__all__ = ["Config", "apply_overrides", "from_dict", "load", "to_dict"]
