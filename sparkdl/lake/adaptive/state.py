"""What the adaptive policy stores in a version's folder, beside the model.

adaptation.json       the scores of the mixtures, the facts about the last fit from scratch, and checksums
networks.safetensors  the weights (3, P) of the networks that the model averages, if it does
categories.arrow      the history of the categories
"""

from __future__ import annotations

import logging
import posixpath
from dataclasses import asdict, dataclass

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.lake.adaptive.categories import CategoryHistory
from sparkdl.lake.adaptive.refit import LastRefit
from sparkdl.lake.registry.reader import DAMAGED
from sparkdl.lake.registry.version import Version
from sparkdl.storage.files import Files
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json
from sparkdl.storage.tensors import compute_checksum, from_safetensors, to_safetensors, verify_checksum
from sparkdl.storage.upgrade import check_format_version

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
STATE = "adaptation.json"
NETWORKS = "networks.safetensors"
CATEGORIES = "categories.arrow"


@dataclass(frozen=True)
class AdaptiveState:
    """What one run passes on to the next.

    Attributes:
        networks: Weights (3, P) in the order of `mixture.NETWORKS`, or None if the model is a single network.
        scores: Discounted score of each mixture. Higher is better.
        categories: Counts and ages of the categories.
        refit: Facts about the last fit from scratch.
    """

    networks: Array | None
    scores: Array
    categories: CategoryHistory
    refit: LastRefit

    def write(self, files: Files, folder: str) -> None:
        """Save the state into a version's folder."""
        contents = {CATEGORIES: self.categories.to_bytes()}
        if self.networks is not None:
            contents[NETWORKS] = to_safetensors({"networks": self.networks})
        record = {
            "format_version": FORMAT_VERSION,
            "scores": self.scores.tolist(),
            "refit": asdict(self.refit),
            "files": {name: compute_checksum(data) for name, data in contents.items()},
        }
        for name, data in (contents | {STATE: encode_checksummed_json(record)}).items():
            files.write_bytes(posixpath.join(folder, name), data)


def read_state(files: Files, version: Version) -> AdaptiveState | None:
    """Read a version's state, or return None if it has none. A damaged state only costs a fit from scratch.

    Raises:
        ModelFormatError: If the state has a newer format.
    """
    if version.about.get("policy") != "adaptive":
        return None
    path = posixpath.join(version.folder, STATE)
    try:
        record = read_checksummed_json(files, path)
    except (FileNotFoundError, *DAMAGED) as e:
        inform(log, "Ignoring the damaged file %s: %s", path, e)
        return None
    check_format_version(record, FORMAT_VERSION, path)
    try:
        contents = {name: files.read_bytes(posixpath.join(version.folder, name)) for name in record["files"]}
        for name, data in contents.items():
            verify_checksum(data, record["files"][name], name)
        networks = from_safetensors(contents[NETWORKS])["networks"] if NETWORKS in contents else None
        categories = CategoryHistory.from_bytes(contents[CATEGORIES])
        return AdaptiveState(networks, np.array(record["scores"], np.float64), categories, LastRefit(**record["refit"]))
    except (FileNotFoundError, *DAMAGED) as e:
        inform(log, "Ignoring the damaged state of version %s: %s", version.name, e)
        return None
