from __future__ import annotations

import pytest

from sparkdl.cli.command import import_code
from sparkdl.errors import ConfigError


def test_missing_module_is_named_in_the_error() -> None:
    import_code(["json"])
    with pytest.raises(ConfigError, match=r"--allow-code my_layerz: the module cannot be imported .* PYTHONPATH"):
        import_code(["json", "my_layerz"])
