from __future__ import annotations

import pytest

from sparkdl.cli.command import import_allowed_modules
from sparkdl.errors import ConfigError


def test_missing_module_is_named_in_the_error() -> None:
    import_allowed_modules(["json"])
    with pytest.raises(ConfigError, match=r"--allow-code my_layerz: the module cannot be imported .* PYTHONPATH"):
        import_allowed_modules(["json", "my_layerz"])
