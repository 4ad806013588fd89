"""Every file in examples/ uses only the documented API, and is listed in the folder's index."""

import ast
import tomllib

import pytest

from tests.support.case_groups import within
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.long

MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for path in (ROOT / "sparkdl").rglob("*.py")
}
EXAMPLES = sorted((ROOT / "examples").glob("*.py"))
API = tomllib.loads((ROOT / "docs/api.toml").read_text(encoding="utf-8"))
LISTED = {
    f"{module}.{name}"
    for part, sections in API.items()
    if part != "internal"
    for modules in sections.values()
    for module, names in modules.items()
    for name in names
}


def is_private(name):
    return name.startswith("_") and not name.endswith("__")


def find_undocumented_names(source):
    """Return the private attributes in a program, and the sparkdl names that are not listed under that path."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}  # local name -> dotted path
    paths = set()
    for node in nodes:
        if isinstance(node, ast.Import):
            paths |= {alias.name for alias in node.names}
            roots = {alias: alias.name if alias.asname else alias.name.partition(".")[0] for alias in node.names}
            imported |= {alias.asname or root: root for alias, root in roots.items()}
        elif isinstance(node, ast.ImportFrom):
            imported |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    paths |= set(imported.values())
    private = set()
    for node in nodes:
        if isinstance(node, ast.Attribute):
            root, _, rest = ast.unparse(node).partition(".")
            if root in imported and all(map(str.isidentifier, rest.split("."))):
                paths.add(f"{imported[root]}.{rest}")
        # The attribute of `x.name`, the name of an overriding method, or the string of `getattr(x, "name")`.
        name = next((getattr(node, field) for field in ("attr", "name", "value") if hasattr(node, field)), None)
        if isinstance(name, str) and name.isidentifier() and (is_private(name) or name in API["internal"]["members"]):
            private.add(name)

    def is_documented(path):
        if any(map(is_private, path.split("."))) or path.endswith("*"):
            return False
        return path in LISTED or path.rpartition(".")[0] in LISTED or path in MODULES

    return sorted(private | {path for path in paths if path.split(".")[0] == "sparkdl" and not is_documented(path)})


@within("path", EXAMPLES)
def test_example_uses_only_the_documented_api(path):
    assert find_undocumented_names(path.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import sparkdl\nfrom sparkdl import nn\nsparkdl.fit(nn.Dense(3).__class__, nn.Layer.forward)", []),
        ("from sparkdl.nn import unwrap_loss as u", ["sparkdl.nn.unwrap_loss"]),
        ("from sparkdl import nn as n\nn.unwrap_loss(x)", ["sparkdl.nn.unwrap_loss"]),
        ("import sparkdl.data\nsparkdl.data.LabelMap", ["sparkdl.data.LabelMap"]),
        ("from sparkdl._base.typing import Array", ["sparkdl._base.typing.Array"]),
        ("from sparkdl.nn import *", ["sparkdl.nn.*"]),
        ("model._scorer\ngetattr(ctx, '_sample')", ["_sample", "_scorer"]),
        ("class S(Base):\n    def traits(self): ...", ["traits"]),
    ],
)
def test_undocumented_names_are_detected(source, names):
    assert find_undocumented_names(source) == names


def test_index_lists_every_example():
    index = (ROOT / "examples/README.md").read_text(encoding="utf-8")
    assert [path.name for path in EXAMPLES if f"]({path.name})" not in index] == []
