"""What `python -m sparkdl registry` says and does, over versions that real nights have made."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import LocalFiles
from tests.support.lakes import TABLES, Tables, day, run_night

Say = Callable[..., str]


@pytest.fixture(scope="module")
def nights(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three nights; the third one's version is worse and does not serve."""
    folder = tmp_path_factory.mktemp("nights")
    lake, registry = (
        Tables({number: day(number) for number in range(1, 7)}),
        Registry(LocalFiles(), str(folder), "blobs"),
    )
    for as_of in (3, 4, 6):
        if as_of == 6:
            lake |= {4: day(4, turned=True), 5: day(5, turned=True)}
        run_night(from_dict(TABLES | {"training": {"epochs": as_of * 5, "workers": 1}}), registry, lake, as_of)
    return folder / "blobs"


@pytest.fixture
def say(capsys: pytest.CaptureFixture[str], nights: Path) -> Say:
    def run(command: str, *args: str, code: int = 0) -> str:
        assert main(["registry", command, str(nights), *args]) == code
        out = capsys.readouterr()
        return out.err if code else out.out

    return run


def test_list_show_and_diff(say: Say) -> None:
    lines = say("list").splitlines()
    assert [line.split()[:2] for line in lines[1:]] == [["000001", "3"], ["000002", "4"], ["000003", "6"]]
    assert ["served from 20" in lines[1], "in service since 20" in lines[2], "never served" in lines[3]] == [True] * 3
    assert json.loads(say("show"))["as_of"] == "4"
    assert json.loads(say("show", "3"))["parent"] == "000002"
    told = say("diff").splitlines()
    assert told[:2] == ["000001 -> 000002", "partitions: 1 new (3)"]
    assert "training.epochs: 15 -> 20" in told
    assert say("diff", "1", "3").startswith("000001 -> 000003\npartitions: ")
    assert "takes two versions, or none" in say("diff", "1", code=2)


def test_rollback(say: Say) -> None:
    assert say("rollback") == "version 000001, as of 3, is in service\n"
    assert "000001 of" in say("rollback", code=2)
    assert say("rollback", "--to", "2", "--reason", "a mistake") == "version 000002, as of 4, is in service\n"


def test_a_folder_that_is_none_says_what_may_be_meant(nights: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["registry", "list", str(nights.parent)]) == 2
    assert f"Did you mean {nights}?" in capsys.readouterr().err
    conf = nights.parent / "conf.toml"
    conf.write_text('[data]\ntrain = "x"\nfeatures = ["x"]\nlabel = "y"\n[registry]\npath = "."\nname = "blobs"\n')
    assert main(["registry", "list", str(conf)]) == 0
    assert "000001" in capsys.readouterr().out
