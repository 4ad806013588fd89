"""Which of the user's modules a logged model contains."""

import importlib
import shutil
import sys

import pytest

from sparkdl.tracking._bundling import copy_imported_modules

LAYERS = """
import importlib, json, numpy, shop_sibling
from typing import TYPE_CHECKING
from ..starred import *

def forward():
    import shop.lazy.deep
    from ..plain import name, inner
    importlib.import_module(".named", "shop")
    try:
        import absent, pyspark
    except ImportError:
        from .... import beyond

if TYPE_CHECKING:
    from shop import settings
if __name__ == "__main__":
    import shop.settings
"""
NEEDED = {
    "shop/__init__.py": "from . import eager\n__all__ = ['settings']",
    "shop/eager.py": "import shop",
    "shop/nets/__init__.py": "",
    "shop/nets/layers.py": LAYERS,
    "shop/starred/__init__.py": "__all__ = ['listed']",
    "shop/starred/listed.py": "",
    "shop/lazy/__init__.py": "raise SystemExit('must not run')",
    "shop/lazy/deep.py": "from .. import last",
    "shop/last.py": "",
    "shop/named.py": "",
    "shop/plain/inner.py": "",  # in a namespace package
    "shop_sibling.py": "",
}
UNNEEDED = dict.fromkeys(("shop/settings.py", "shop/starred/other.py", "shop/plain/other.py", "shop_other.py"), "")


@pytest.fixture
def bundle(tmp_path, monkeypatch):
    def run(sources, modules, is_zipped=False):
        root = tmp_path / "source"
        for name, text in sources.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        monkeypatch.syspath_prepend(shutil.make_archive(str(root), "zip", root) if is_zipped else root)
        for module in modules:
            importlib.import_module(module)
        copy_imported_modules(modules[:1], tmp_path / "code")
        return {str(path.relative_to(tmp_path / "code")): path.read_text() for path in tmp_path.glob("code/**/*.*")}

    yield run
    for name in [name for name in sys.modules if name.partition(".")[0] in ("shop", "shop_sibling")]:
        del sys.modules[name]


@pytest.mark.parametrize("is_zipped", [False, True])
def test_only_the_imported_modules_are_copied(bundle, is_zipped):
    assert bundle(NEEDED | UNNEEDED, ["shop.nets.layers", "shop.settings"], is_zipped) == NEEDED


def test_a_module_with_a_computed_name_is_copied_if_it_was_imported(bundle):
    needed = {"shop/__init__.py": "import importlib\nimportlib.import_module(__name__ + '.a')", "shop/a.py": ""}
    assert bundle(needed | UNNEEDED, ["shop"]) == needed
