"""Every registered component is named in the manual and in the reference configuration."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sparkdl._base.codec.schema import ClassRegistry
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.config.choices import SCHEMA
from sparkdl.nn.zoo import ZOO
from sparkdl.optim.registry import SCHEDULES
from sparkdl.samplers.space import DISTRIBUTIONS

ROOT = Path(__file__).resolve().parents[3]
REGISTRIES = {base.__name__: each.classes for base, each in SCHEMA.choices.items() if isinstance(each, ClassRegistry)}
REGISTRIES["Initializer"] = REGISTRIES.pop("Callable")  # its base is a type alias
REGISTRIES |= {"Schedule": SCHEDULES, "Distribution": DISTRIBUTIONS, "Zoo": ZOO, "Allreduce": ALLREDUCE}

# For each registry: its page in docs/, and the section of the reference configuration that lists its names, if any.
PLACES = {
    "Allreduce": ("modes/README.md", None),
    "Augmentation": ("images.md", "training"),
    "Callback": ("python.md", None),
    "Compressor": ("modes/README.md", None),
    "Distribution": ("tuning.md", "tune"),
    "Initializer": ("networks.md", None),
    "Kind": ("tables.md", "data"),
    "Layer": ("networks.md", None),
    "Loss": ("networks.md", "loss"),
    "Metric": ("python.md", "training"),
    "Optimizer": ("python.md", "optimizer"),
    "OuterOptimizer": ("modes/README.md", None),
    "Sampler": ("tuning.md", "tune"),
    "Schedule": ("python.md", "schedule"),
    "Strategy": ("modes/README.md", "strategy"),
    "Topology": ("modes/README.md", None),
    "Zoo": ("networks.md", None),
}


@pytest.mark.parametrize("registry", REGISTRIES)
def test_manual_names_every_component(registry: str) -> None:
    """The configuration name or the class name must stand in code or in a link, since many are ordinary words."""
    page = (ROOT / "docs" / PLACES[registry][0]).read_text(encoding="utf-8")
    words = set(re.findall(r"\w+", " ".join(re.findall(r"(?s)```.*?```|`.*?`|\[\w+\]\(", page))))
    missing = [
        name for name, each in REGISTRIES[registry].items() if not {name, getattr(each, "__name__", name)} & words
    ]
    assert missing == []


@pytest.mark.parametrize("registry", [name for name, (_, section) in PLACES.items() if section])
def test_reference_configuration_names_every_component(registry: str) -> None:
    parts = re.split(r"(?m)^\[(\w+)\]", (ROOT / "conf" / "reference.toml").read_text(encoding="utf-8"))
    section = parts[parts.index(PLACES[registry][1]) + 1]
    assert REGISTRIES[registry].keys() - set(re.findall(r"\w+", section)) == set()
