from __future__ import annotations

import sys

import pytest

from sparkdl.__main__ import main
from sparkdl.cli.command import import_allowed_modules
from sparkdl.errors import ConfigError


def test_missing_module_is_named_in_the_error() -> None:
    import_allowed_modules(["json"])
    with pytest.raises(ConfigError, match=r"--allow-code my_layerz: the module cannot be imported .* PYTHONPATH"):
        import_allowed_modules(["json", "my_layerz"])


@pytest.mark.parametrize("command", ["train", "retrain --as-of=1", "monitor --as-of=1", "tune"])
def test_allowed_modules_are_imported_although_no_configuration_names_them(command, tmp_path, monkeypatch, capsys):
    (tmp_path / "stored_layers.py").write_text("")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    main([*command.split(), "absent.toml", "--allow-code=only_on_executors", "--allow-code=stored_layers"])
    assert sys.modules.pop("stored_layers", None) is not None
    assert "absent.toml" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["train job.toml", "evaluate model rows.csv"])
def test_a_module_that_raises_is_a_configuration_error(command, tmp_path, monkeypatch, capsys):
    (tmp_path / "broken.py").write_text("{}['WIDTH']")
    data = 'data = {train = "rows.csv", features = ["x"], label = "y"}'
    (tmp_path / "job.toml").write_text(f'{data}\nmodel.function = "broken:build"')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert main([*command.split(), "--allow-code=broken"]) == 2
    assert "cannot be imported (KeyError: 'WIDTH')" in capsys.readouterr().err
