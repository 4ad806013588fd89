"""The examples in docstrings run and print what they show."""

import ast
import doctest
import importlib

import pytest

from tests.support.spark_processes import ROOT

FILES = [path for path in sorted((ROOT / "sparkdl").rglob("*.py")) if ">>> " in path.read_text(encoding="utf-8")]


@pytest.mark.long
@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(ROOT)))
def test_docstring_examples(path, spark, tmp_path, monkeypatch):
    for folder in ("data", "conf"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    monkeypatch.chdir(tmp_path)
    module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"))
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE)
    # doctest's own finder misses classes that set __module__, such as the estimators.
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and (text := ast.get_docstring(node)):
            names = vars(module) | {"spark": spark}
            runner.run(doctest.DocTestParser().get_doctest(text, names, path.stem, str(path), node.body[0].lineno - 1))
    assert runner.tries > 0
    assert runner.failures == 0
