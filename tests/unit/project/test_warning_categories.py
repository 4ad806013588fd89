"""Every warning of the package is logged through `inform` or `question`, which give it a category."""

from __future__ import annotations

import ast
import inspect
import logging
import re
from pathlib import Path

import pytest

from docs.reference_pages import PACKAGE, _find_messages
from sparkdl._base import logs

CANDIDATE = re.compile(r"\.(warn|warning|log)\(")  # spares most files the parser
LOGGER = re.compile(r"_?log|logger|logging|.*getLogger\(.*")


def find_bare_warnings(source):
    """Return the lines of the calls that can warn without a category. A logger's `log` can, whatever its level is."""
    lines = []
    for node in ast.walk(ast.parse(source)) if CANDIDATE.search(source) else ():
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            name = node.func.attr
            has_level = name == "log" and (
                LOGGER.fullmatch(ast.unparse(node.func.value)) or "WARN" in ast.unparse(node)
            )
            if has_level or name in ("warn", "warning"):
                lines.append(node.lineno)
    return lines


def test_every_warning_has_a_category():
    paths = sorted(set(PACKAGE.rglob("*.py")) - {Path(logs.__file__)})
    bare = [f"{path}:{line}" for path in paths for line in find_bare_warnings(path.read_text(encoding="utf-8"))]
    assert not bare, "Call inform or question of sparkdl._base.logs in:\n" + "\n".join(bare)


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("x = 1\nlog.warning('a')", [2]),
        ("warnings.warn('a')", [1]),
        ("self.out.log(\n    logging.INFO if x else logging.WARNING, 'a')", [1]),
        ("log.log(level, 'a')", [1]),
        ("inform(log, 'a'); log.info('a'); math.log(x, 2); limit = checks.drift.warn", []),
    ],
)
def test_a_warning_without_a_category_is_found(source, lines):
    assert find_bare_warnings(source) == lines


@pytest.mark.parametrize(("quiet", "level"), [(False, logging.WARNING), (True, logging.INFO)])
@pytest.mark.parametrize(("function", "category"), [(logs.inform, "information"), (logs.question, "choice")])
def test_a_record_has_its_category_and_the_place_of_the_caller(caplog, function, category, quiet, level):
    caplog.set_level(logging.INFO, "sparkdl.test")
    function(logging.getLogger("sparkdl.test"), "%d rows", 3, quiet=quiet)
    line = inspect.currentframe().f_lineno - 1
    (record,) = caplog.records
    assert caplog.record_tuples == [("sparkdl.test", level, "3 rows")]
    assert (record.category, record.pathname, record.lineno) == (category, __file__, line)


def test_only_a_repeat_within_the_block_is_lowered_to_info(caplog):
    caplog.set_level(logging.INFO, "sparkdl.test")
    log = logging.getLogger("sparkdl.test")
    with logs.quiet_repeated_warnings():
        logs.inform(log, "%d rows", 3, quiet=True)
        logs.inform(log, "%d rows", 3)
        logs.question(log, "3 rows")
        logs.inform(log, "%d rows", 4)
    logs.inform(log, "%d rows", 3)
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING", "INFO", "WARNING", "WARNING"]


def test_the_page_of_messages_names_the_categories(tmp_path):
    path = tmp_path / "module.py"
    path.write_text(
        "inform(log, 'skipping %d temporary files', n)\n"
        "question(log, 'the setting has no effect')\n"
        "log.error('the worker has not started')\n"
    )
    assert list(_find_messages(path)) == [
        ("skipping … temporary files", "warning: information"),
        ("the setting has no effect", "warning: choice"),
        ("the worker has not started", "logged"),
    ]
