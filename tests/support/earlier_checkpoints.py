"""Imitating the checkpoints of release 0.10.0, which did not store what a fit had inferred."""

import json
from pathlib import Path

from sparkdl.storage.records import encode_checksummed_json


def forget_inference(folder):
    """Rewrite the checkpoints in a folder, so that the settings of their fit count as an earlier release's guesses."""
    for path in Path(folder).glob("step-*/state.json"):
        stored = json.loads(path.read_text())
        del stored["crc32"], stored["about"]["inferred"]
        path.write_bytes(encode_checksummed_json(stored, allow_nan=True))
