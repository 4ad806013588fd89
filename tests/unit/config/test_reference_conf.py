"""The reference configuration names every key with its default."""

from __future__ import annotations

import re
import tomllib
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import get_type_hints

from sparkdl._base.codec.annotations import list_config_keys, split_union
from sparkdl.config import Config, from_dict
from sparkdl.config.load import to_full_dict

REFERENCE = Path(__file__).resolve().parents[3] / "conf" / "reference.toml"


def test_reference_holds_the_defaults() -> None:
    table = tomllib.loads(REFERENCE.read_text())
    required = {"data": {k: table["data"][k] for k in ("train", "features", "label", "shape")}, "model": table["model"]}
    required |= {"lake": {k: table["lake"][k] for k in ("partition", "path")}}
    required |= {"registry": {k: table["registry"][k] for k in ("path", "name")}}
    assert table["schedule"].pop("warmup_steps") == 0  # the reference names it; without it there is no WarmUp at all
    tables = (table, required | {"optimizer": "adam"})
    given, default = (to_full_dict(from_dict(each)) | {"omitted": {}} for each in tables)
    assert given == default


def test_reference_names_every_key() -> None:
    sections = re.split(r"^(?:# )?\[(\w+)\]", REFERENCE.read_text(), flags=re.MULTILINE)[1:]
    named = {
        name: set(re.findall(r"^(?:# )?(\w+) = ", text, flags=re.MULTILINE))
        for name, text in zip(sections[::2], sections[1::2], strict=True)
    }
    hints = get_type_hints(Config)
    for section in fields(Config):
        kind = next(iter(split_union(hints[section.name])))
        if is_dataclass(kind) and section.name != "model":
            keys = set(list_config_keys(kind))
            assert keys == named[section.name], section.name
