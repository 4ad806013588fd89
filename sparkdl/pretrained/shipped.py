"""The archive that ships pretrained models to a driver in cluster deploy mode.

It is a zip file with one numbered folder per model, and an index that says what each folder holds.
"""

from __future__ import annotations

import json
import os
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from sparkdl._base.resources import is_cluster_driver

ARCHIVE = "sparkdl-encoders.zip"  # YARN and Kubernetes place it in the driver's working directory
INDEX = "index.json"


class ShippedModel(NamedTuple):
    """The files of a model, by their names in its folder.

    Attributes:
        name: The Hub name or folder, as the configuration has it.
        requested: The revision in the configuration.
        commit: The Hub commit of the files, or None for a folder.
    """

    name: str
    requested: str | None
    commit: str | None
    files: Mapping[str, bytes]


def write_archive(folder: Path, models: Sequence[ShippedModel]) -> Path:
    """Write the archive into `folder` and return its path."""
    with zipfile.ZipFile(folder / ARCHIVE, "w") as archive:
        index = [[model.name, model.requested, model.commit, list(model.files)] for model in models]
        archive.writestr(INDEX, json.dumps(index))
        for number, model in enumerate(models):
            for filename, data in model.files.items():
                archive.writestr(f"{number}/{filename}", data)
    return folder / ARCHIVE


def find_shipped_model(name: str, revision: str | None) -> ShippedModel | None:
    """Return the model that was shipped to this driver under `name`, unless it is another revision on the Hub."""
    if not is_cluster_driver() or not os.path.isfile(ARCHIVE):
        return None
    with zipfile.ZipFile(ARCHIVE) as archive:
        for number, (shipped, requested, commit, filenames) in enumerate(json.loads(archive.read(INDEX))):
            if shipped == name and (commit is None or revision in (requested, commit)):
                files = {filename: archive.read(f"{number}/{filename}") for filename in filenames}
                return ShippedModel(name, requested, commit, files)
    return None
