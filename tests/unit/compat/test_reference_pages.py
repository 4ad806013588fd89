"""The lists in docs/api.toml bound the public API, and the generated reference follows them."""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import pkgutil
import re
import runpy

import pytest

from sparkdl.cli.commands import COMMANDS
from sparkdl.versions import tomllib
from tests.support.api_snapshot import ROOT
from tests.support.releases import API_SNAPSHOTS, GOLDEN

API = tomllib.loads((ROOT / "docs/api.toml").read_text(encoding="utf-8"))
LISTED = [
    f"{module}:{name}"
    for sections in (API["user"], API["extension"])
    for modules in sections.values()
    for module, names in modules.items()
    for name in names
]
# The upgrading page is about the names of earlier releases.
GUIDES = [ROOT / "README.md", *(ROOT / "docs").glob("modes/*.md"), *(ROOT / "docs").glob("*.md")]
GUIDES = [page for page in GUIDES if page.name != "upgrading.md"]


def read_public_modules():
    """Map each module without an underscore prefix in its path to its `__all__`, if it has one."""
    modules = {}
    for path in (ROOT / "sparkdl").rglob("*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if "._" not in module:
            exports = re.search(r"(?ms)^__all__\b.*?= (\[.*?\])", path.read_text(encoding="utf-8"))
            modules |= {module: ast.literal_eval(exports[1])} if exports else {}
    return modules


def list_released_names():
    """List what the releases exported as "module:name", and their modules as "module:"."""
    paths = set()
    for release in API_SNAPSHOTS:
        snapshot = json.loads((GOLDEN / release / "api.json").read_text())
        paths |= snapshot["exports"].keys()
        paths |= {f"{module}:{name}" for module, names in snapshot["modules"].items() for name in ("", *names)}
    return paths


def find_unlisted_exports(modules):
    """Return the public modules and names that are neither listed nor released."""
    known = {*LISTED, *list_released_names(), *(f"sparkdl.cli.commands.{name}:" for name in COMMANDS)}
    # The module that defines a listed name may export it too.
    known |= {f"{getattr(pkgutil.resolve_name(path), '__module__', '')}:{path.partition(':')[2]}" for path in LISTED}
    known |= {f"{path.partition(':')[0]}:" for path in known}
    packages = {path.partition(":")[0].rsplit(".", depth)[0] for path in known for depth in range(1, 4)}
    known |= {f"{package}:" for package in packages}
    return sorted({f"{module}:{name}" for module, names in modules.items() for name in ("", *names)} - known)


def find_unlisted_uses(text):
    """Return the sparkdl names that a guide imports, writes with their package or mentions as code, if not listed."""
    packages = [".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("sparkdl/**/__init__.py")]
    packages = [package for package in packages if "._" not in package]
    exports = {
        (package, name) for package in packages for name in vars(importlib.import_module(package)).get("__all__", ())
    }
    uses = set(re.findall(r"\b(sparkdl(?:\.[a-z_]+)*)\.(\w+)", text))
    for module, names in re.findall(r"from (sparkdl[\w.]*) import (\([^)]*|[\w, ]+)", text):
        uses |= {(module, name) for name in re.findall(r"\w+", re.sub(r" as \w+", "", names))}
    qualified = set(re.findall(r"(?<![\w./])(\w+)\.(\w+)", text))
    for package, name in exports:
        if (package.rpartition(".")[2], name) in qualified:
            uses.add((package, name))
    listed = [pkgutil.resolve_name(path) for path in LISTED]
    unlisted = set()
    for module, name in uses:
        try:
            obj = pkgutil.resolve_name(f"{module}.{name}")
        except (AttributeError, ImportError):  # a file name or a placeholder
            continue
        is_member = not inspect.ismodule(pkgutil.resolve_name(module))
        if not (inspect.ismodule(obj) or is_member or name.startswith("__") or any(obj is other for other in listed)):
            unlisted.add(f"{module}.{name}")
    classes = set(re.findall(r"`([A-Z][a-z]\w*)[`(.]", text)) & {name for _, name in exports}
    return sorted(unlisted | classes - {path.partition(":")[2] for path in LISTED})


def test_listed_names_are_exported_and_listed_once():
    assert len(LISTED) == len(set(LISTED))
    for path in LISTED:
        module, _, name = path.partition(":")
        assert name in importlib.import_module(module).__all__, path


def test_internal_members_belong_to_listed_classes():
    members = {name for path in LISTED for name in dir(pkgutil.resolve_name(path))}
    assert set(API["internal"]["members"]) <= members


def test_every_new_public_name_is_listed():
    assert find_unlisted_exports(read_public_modules()) == [], "Make these private, or list them in docs/api.toml."


def test_new_public_names_are_detected():
    modules = {"sparkdl.nn": ["Dense", "has_affine_output", "Novel"], "sparkdl.nn.helpers": []}
    assert find_unlisted_exports(modules) == ["sparkdl.nn.helpers:", "sparkdl.nn:Novel"]


def test_guides_use_only_listed_names():
    assert find_unlisted_uses("\n".join(page.read_text(encoding="utf-8") for page in GUIDES)) == []


@pytest.mark.parametrize(
    ("text", "unlisted"),
    [
        ("`nn.Dense(3)`, `sparkdl.train.Callback`, `sparkdl.TrainedModel.save`, sparkdl.zip, `sparkdl.nn`", []),
        ("from sparkdl.nn import Dense, unwrap_loss", ["sparkdl.nn.unwrap_loss"]),
        ("`nn.unwrap_loss(loss)`", ["sparkdl.nn.unwrap_loss"]),
        ("`sparkdl.data.LabelMap`", ["sparkdl.data.LabelMap"]),
        ("a `LabelMap`", ["LabelMap"]),
    ],
)
def test_unlisted_names_in_guides_are_detected(text, unlisted):
    assert find_unlisted_uses(text) == unlisted


@pytest.mark.long
def test_reference_documents_the_lists(tmp_path):
    runpy.run_path(str(ROOT / "docs/reference_pages.py"))["write"](tmp_path)
    pages = {page.stem: page.read_text(encoding="utf-8") for page in tmp_path.iterdir()}
    documented = re.findall(r"(?m)^\.\. \S+:: (\S+)", pages["python"] + pages["extensions"])
    assert documented == [path.replace(":", ".") for path in LISTED]
    assert ".. autofunction:: sparkdl.fit\n" in pages["python"]
    assert ".. autoclass:: sparkdl.nn.Layer\n" in pages["extensions"]
    assert "- **patience**: " in pages["configuration"]
