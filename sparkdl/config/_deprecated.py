"""Functions that only the programs of earlier releases call. `_compat/aliases.json` gives their public names."""

import hashlib
import json

from sparkdl.config.load import to_dict
from sparkdl.config.sections import Config


def digest(config: Config) -> str:
    """Hash the sections of a configuration that affect training to 16 hexadecimal digits."""
    sections = to_dict(config)
    relevant = {name: keys for name, keys in sections.items() if name not in ("checkpoint", "output", "simulate")}
    return hashlib.sha256(json.dumps(relevant, sort_keys=True).encode()).hexdigest()[:16]
