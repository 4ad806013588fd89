"""Format versions of stored files, and their renamed configuration keys."""

import pytest

import sparkdl
from sparkdl.config import from_dict, load
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.storage.upgrade import check_format_version, upgrade

DATA = {"train": "rows.csv", "features": ["x"], "label": "y"}


def test_missing_format_version_means_version_one():
    assert check_format_version({}, 2, "file") == 1
    assert check_format_version({"format_version": "2"}, 2, "file") == 2


@pytest.mark.parametrize("version", [3, 0, None, True, 1.5, "x"])
def test_newer_or_invalid_format_version_is_rejected(version):
    with pytest.raises(ModelFormatError, match="Upgrade sparkdl" if version == 3 else "must be a positive integer"):
        check_format_version({"format_version": version}, 2, "file")


def test_stored_keys_get_their_current_names():
    stored = {"evaluation": {"share": 0.1, "metric": "auc"}, "data": {"share": 2}, "share": 3}
    assert upgrade("config", stored) == stored | {"evaluation": {"holdout_fraction": 0.1, "metric": "auc"}}
    settings = upgrade("journal", {"strategy.few_slots": "run", "data.share": 2})
    assert (settings["strategy.on_insufficient_slots"], settings["data.share"]) == ("run", 2)


def test_only_stored_files_may_have_a_version_or_a_target(tmp_path):
    (tmp_path / "old.toml").write_text('[data]\ntrain = "a.csv"\nfeatures = ["x"]\nlabel = "y"\ndefaults_version = 2\n')
    assert load(tmp_path / "old.toml").data.spec == sparkdl.DataSpec("x", "y")
    stored = {"features": ["x"], "label": "y", "target": "values", "defaults_version": 2}
    assert sparkdl.DataSpec.from_dict(stored) == sparkdl.DataSpec("x", "y", task="regression")
    for key in ("target", "defaults_version"):
        with pytest.raises(TypeError, match=key):
            sparkdl.DataSpec("x", "y", **{key: stored[key]})


def test_an_old_key_in_a_configuration_is_unknown():
    with pytest.raises(ConfigError, match=r"training\.master"):
        from_dict({"data": DATA, "training": {"master": "threads"}})


def test_the_strategy_that_a_search_wrote_as_toml_loads(tmp_path):
    path = tmp_path / "best.toml"
    path.write_text('[strategy]\nname = "allreduce"\nfew_slots = "run"\n')
    config = load(path, ["data.train=rows.csv", 'data.features=["x"]', "data.label=y"])
    assert config.strategy.on_insufficient_slots == "run"
