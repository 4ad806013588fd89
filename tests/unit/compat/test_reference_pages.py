"""The lists in docs/api.toml bound the public API, and the generated reference follows them."""

from __future__ import annotations

import ast
import pkgutil
import re
import runpy
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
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
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path.read_text(encoding="utf-8")
    for path in sorted((ROOT / "sparkdl").rglob("*.py"))
}


def list_documented_names(module):
    return sorted(path.partition(":")[2] for path in LISTED if path.startswith(f"{module}:"))


def find_unlisted_reexports(module, source):
    """Return the names that a module imports from sparkdl, but neither uses nor has in docs/api.toml."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module.startswith("sparkdl")]
    names = {alias.asname or alias.name for node in imports for alias in node.names}
    names -= {node.id for node in nodes if isinstance(node, ast.Name)}
    return sorted(name for name in names - {*list_documented_names(module)} if f"{module}.{name}" not in MODULES)


def find_unlisted_uses(text):
    """Return the sparkdl names that a guide imports, writes with their package or mentions as code, if not listed."""
    defined = {name for source in MODULES.values() for name in re.findall(r"(?m)^(?:class|def) (\w+)", source)}
    uses = set(re.findall(r"\b(sparkdl(?:\.[a-z_]+)*)\.(\w+)", text))
    uses |= {(f"sparkdl.{package}", name) for package, name in re.findall(r"(?<![\w./])(nn|optim)\.(\w+)", text)}
    uses = {(module, name) for module, name in uses if module in MODULES and name in defined}
    for module, names in re.findall(r"from (sparkdl[\w.]*) import (\([^)]*|[\w, ]+)", text):
        uses |= {(module, name) for name in re.findall(r"\w+", re.sub(r" as \w+", "", names))}
    unlisted = {f"{module}.{name}" for module, name in uses if f"{module}:{name}" not in LISTED} - MODULES.keys()
    classes = set(re.findall(r"`([A-Z][a-z]\w*)[`(.]", text)) & defined
    return sorted(unlisted | classes - {path.partition(":")[2] for path in LISTED})


def test_listed_names_exist_and_are_listed_once():
    assert len(LISTED) == len(set(LISTED))
    for path in LISTED:
        pkgutil.resolve_name(path)


def test_each_module_exports_exactly_its_listed_names():
    matches = {module: re.search(r"(?ms)^__all__\b.*?= (\[.*?\])", source) for module, source in MODULES.items()}
    exported = {module: sorted(ast.literal_eval(match[1])) for module, match in matches.items() if match}
    assert exported == {module: list_documented_names(module) for module in {path.partition(":")[0] for path in LISTED}}


def test_packages_reexport_only_listed_names():
    packages = [".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("sparkdl/**/__init__.py")]
    found = [f"{package}:{name}" for package in packages for name in find_unlisted_reexports(package, MODULES[package])]
    assert found == [], "Import these from the modules that define them, or list them in docs/api.toml."


def test_unlisted_reexports_are_detected():
    source = "from sparkdl.nn import zoo\nfrom sparkdl.nn.helpers import Dense, Novel, helper\nhelper()"
    assert find_unlisted_reexports("sparkdl.nn", source) == ["Novel"]


def test_internal_members_belong_to_listed_classes():
    members = {name for path in LISTED for name in dir(pkgutil.resolve_name(path))}
    assert set(API["internal"]["members"]) <= members


def test_guides_use_only_listed_names():
    assert find_unlisted_uses("\n".join(page.read_text(encoding="utf-8") for page in GUIDES)) == []


@pytest.mark.parametrize(
    ("text", "unlisted"),
    [
        ("`nn.Dense(3)`, `sparkdl.train.History`, `sparkdl.TrainedModel.save`, sparkdl.zip, `sparkdl.nn`", []),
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
