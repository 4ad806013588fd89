"""The settings that any release has stored can be restored for a replacement."""

from pathlib import Path

import pytest

from sparkdl.config import from_dict
from sparkdl.config.load import to_full_dict
from sparkdl.lake import Registry
from sparkdl.lake.erasure.settings import restore_config
from tests.support.lakes import TABLES

RELEASES = Path(__file__).parents[3] / "golden/releases"


@pytest.mark.parametrize("path", sorted(str(path.relative_to(RELEASES)) for path in RELEASES.glob("*/**/registry")))
def test_the_model_is_that_of_the_release_and_the_lake_is_current(path, tmp_path):
    production = Registry.at(str(RELEASES / path), "golden").get_production_version()
    stored = production.about["config"]
    current = from_dict(TABLES, folder=str(tmp_path))
    restored, _ = restore_config(current, production, ["training.epochs"])
    assert list(restored.data.spec.features) == stored["data"]["features"]
    assert to_full_dict(restored)["model"] == stored["model"]
    assert (restored.lake, restored.training.settings.epochs) == (current.lake, 2)
