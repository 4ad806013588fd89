"""Every test runs in exactly one of the quick and the long tier, and a list makes long tests nightly."""

import itertools
import math
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.contract import rotation
from tests.support import draws
from tests.support.package_tests import select_package
from tests.support.spark_processes import ROOT, environment
from tests.support.tiers import read_nightly_list

TESTS = """
import pytest
@pytest.fixture
def spark(): pass
@pytest.fixture
def rows(spark): pass
def test_plain(): pass
def test_on_spark(rows): pass
@pytest.mark.smoke
def test_smoke(spark): pass
@pytest.mark.long
def test_slow(): pass
@pytest.mark.quick_sample
@pytest.mark.parametrize("case", range(7))
def test_sampled(case): pass
"""


@pytest.mark.parametrize(
    ("selection", "names"),
    [
        ("not long", {"plain": 1, "smoke": 1, "sampled": 3}),
        ("long", {"on_spark": 1, "slow": 1, "heavy": 1, "sampled": 4}),
        ("long and not nightly", {"slow": 1, "heavy": 1}),
    ],
)
def test_tiers_divide_the_tests(tmp_path, selection, names):
    (tmp_path / "test_mixed.py").write_text(TESTS)
    (tmp_path / "pytest.ini").touch()
    (tmp_path / ".ci").mkdir()
    (tmp_path / ".ci/nightly").write_text("test_mixed.py\n!test_mixed.py::test_slow\n")
    heavy = "import pytest\nopen('imported', 'w').close()\npytestmark = pytest.mark.long\ndef test_heavy(): pass\n"
    (tmp_path / "test_whole.py").write_text(heavy)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "--collect-only", "-q", "-m", selection]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300).stdout
    assert Counter(re.findall(r"::test_(\w+)", output)) == names
    assert (tmp_path / "imported").exists() is ("heavy" in names)


def test_the_nightly_list_names_existing_tests_and_no_contract():
    for line in read_nightly_list(ROOT):
        file, _, name = line.removeprefix("!").partition("[")[0].partition("::")
        assert f"def {name}" in (ROOT / file).read_text(encoding="utf-8"), line
        assert not re.match(r"tests/contract/|.*/test_released_", file), line


def test_combinations_follow_the_draw(monkeypatch):
    def draw(grid):
        monkeypatch.setattr(draws, "GRID", grid)
        monkeypatch.setattr(rotation, "GRID", grid)
        pairs = [case.values for case in rotation.in_rotation(x=range(6), y=range(5)).args[1]]
        assert {y for _, y in pairs} == {*range(5)}
        return draws.draw_cases(range(30), 6), pairs

    for first, again, other, whole in zip(*map(draw, ["1", "1", "2", "all"]), strict=True):
        assert first == again != other
        assert (len({*first}), len({*whole})) == (6, 30)


@pytest.mark.parametrize("sizes", [(5, 3), (5, 4, 3), (4, 2, 3), (5, 3, 4, 2)])
def test_the_whole_grid_holds_every_pair_of_values(sizes):
    combinations = rotation.cover_pairs([list(range(size)) for size in sizes])
    for a, b in itertools.combinations(range(len(sizes)), 2):
        assert len({(each[a], each[b]) for each in combinations}) == sizes[a] * sizes[b]
    assert len(combinations) == math.prod(sizes) // (min(sizes) if len(sizes) > 2 else 1)


def test_a_kept_case_that_was_renamed_is_an_error(tmp_path):
    (tmp_path / "test_mixed.py").write_text(TESTS)
    (tmp_path / "pytest.ini").touch()
    (tmp_path / ".ci").mkdir()
    (tmp_path / ".ci/nightly").write_text("test_mixed.py\n!test_mixed.py::test_sampled[gone]\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "--collect-only", "-m", "not nightly"]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_sampled[gone]" in done.stderr


def test_a_package_selects_its_folder_and_the_files_that_use_it(tmp_path):
    users = {
        "tests/system/test_helper.py": "from tests.support import lakes",
        "tests/system/test_import.py": "def test_it():\n    from sparkdl.lake.run import runner",
        "tests/system/test_name.py": "from sparkdl import nn, lake",
        "tests/contract/test_attribute.py": "import sparkdl\nsparkdl.lake.retrain()",
        "tests/unit/lake/run/test_own.py": "",
    }
    others = {
        "sparkdl/lake/__init__.py": "",
        "tests/support/lakes.py": "import sparkdl.lake",
        "tests/unit/test_other.py": "import sparkdl.lakeside",
    }
    for name, text in (users | others).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert select_package(tmp_path, "lake") == list(users)
    with pytest.raises(SystemExit, match="one of lake; got pond"):
        select_package(tmp_path, "pond")
