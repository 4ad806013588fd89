"""The number of versions that the adaptive policy needs in order to test delayed labels."""

from __future__ import annotations

from dataclasses import replace

from sparkdl.config import Config
from sparkdl.config.retraining import RegistryConfig
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.window import select_labeled
from sparkdl.lake.registry.store import Registry


def extend_retention(config: Config, registry: Registry) -> RegistryConfig:
    """Return the `[registry]` section, with the default `keep` raised to cover `lake.label_delay`.

    The adaptive policy needs the version that was in production before the newly labeled rows arrived.
    """
    assert config.lake is not None
    assert config.registry is not None
    settings = config.registry
    if not config.lake.label_delay or "registry.keep" in config.given or settings.keep != RegistryConfig.keep:
        return settings
    cutoffs = [version.about["as_of"] for version in registry.versions() if version.about.get("policy") == "adaptive"]
    listing = Manifest("", config.lake.type)
    labeled = select_labeled(
        listing, cutoffs, max(cutoffs, key=listing.to_sort_key, default=None), config.lake.label_delay
    )
    return replace(settings, keep=max(settings.keep, len(cutoffs) - len(labeled) + 1))
