"""A fit without settings that a release began continues today, although the defaults have changed."""

from __future__ import annotations

import shutil

import numpy as np
import pytest

from tests.support import released_defaults
from tests.support.releases import GOLDEN, RELEASES, read_records

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

RECORDS = read_records("defaults.json")
EXACT = RELEASES[RELEASES.index("8a7899dc") :]  # from 0.6.0, a checkpoint stores its resolved hyperparameters


def test_every_release_has_its_records():
    expected = {(release, name) for release in RELEASES[1:] for name in released_defaults.NETWORKS}
    assert RECORDS.keys() == expected | {(RELEASES[0], "layers")}


@pytest.mark.parametrize(("release", "name"), RECORDS)
def test_fit_without_settings_continues_from_the_checkpoint(release, name, tmp_path):
    folder = shutil.copytree(GOLDEN / release / "defaults" / name, tmp_path / "checkpoints")
    (start,) = folder.glob("step-*")
    model = released_defaults.train(name, folder)
    assert min(folder.glob("step-*")) == start, "A fit from scratch writes earlier checkpoints."
    assert model.updates > 0
    rows = released_defaults.make_rows()
    assert np.mean(model.predict_labels(rows) == rows["label"].to_numpy()) > 0.85  # 9 % of the labels are noise
    if release in EXACT:
        # The table model amplifies rounding: a release misses its own record by up to 0.003 with other kernels.
        atol = 1e-2 if name == "tabular" else 1e-4
        np.testing.assert_allclose(released_defaults.score(model), RECORDS[release, name], atol=atol)
