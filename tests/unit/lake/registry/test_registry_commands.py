"""The `sparkdl registry` command, on versions from real retraining runs."""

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

pytestmark = pytest.mark.usefixtures("one_core")

Cli = Callable[..., str]


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A registry after three runs, the last of which was not promoted."""
    folder = tmp_path_factory.mktemp("nights")
    lake, registry = (
        Tables({number: day(number) for number in range(1, 7)}),
        Registry(LocalFiles(), str(folder), "blobs"),
    )
    for as_of in (3, 4, 6):
        if as_of == 6:
            lake |= {4: day(4, flipped=True), 5: day(5, flipped=True)}
        run_night(from_dict(TABLES | {"training": {"epochs": as_of * 2, "workers": 1}}), registry, lake, as_of)
    return folder / "blobs"


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str], root: Path) -> Cli:
    def run(command: str, *args: str, code: int = 0) -> str:
        assert main(["registry", command, str(root), *args]) == code
        out = capsys.readouterr()
        return out.err if code else out.out

    return run


def test_list_show_and_diff_describe_the_versions(cli: Cli) -> None:
    lines = cli("list").splitlines()
    assert [line.split()[:2] for line in lines[1:]] == [["000001", "3"], ["000002", "4"], ["000003", "6"]]
    assert ["promoted 20" in lines[1], "in production since 20" in lines[2], "never promoted" in lines[3]] == [True] * 3
    assert json.loads(cli("show"))["as_of"] == "4"
    assert json.loads(cli("show", "3"))["parent"] == "000002"
    diff = cli("diff").splitlines()
    assert diff[:2] == ["000001 -> 000002", "partitions: 1 new (3)"]
    assert "training.epochs: 6 -> 8" in diff
    assert [line for line in diff if line.startswith("run.evaluation.partitions")] == []
    assert cli("diff", "1", "3").startswith("000001 -> 000003\npartitions: ")
    assert "takes two versions, or none" in cli("diff", "1", code=2)


def test_rollback_changes_the_production_version(cli: Cli) -> None:
    assert cli("rollback") == "version 000001, as of 3, is now in production\n"
    assert "000001 of" in cli("rollback", code=2)
    assert cli("rollback", "--to", "2", "--reason", "a mistake") == "version 000002, as of 4, is now in production\n"


def test_parent_folder_gives_a_suggestion(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["registry", "list", str(root.parent)]) == 2
    assert f"Did you mean {root}?" in capsys.readouterr().err
    conf = root.parent / "conf.toml"
    conf.write_text('[data]\ntrain = "x"\nfeatures = ["x"]\nlabel = "y"\n[registry]\npath = "."\nname = "blobs"\n')
    assert main(["registry", "list", str(conf)]) == 0
    assert "000001" in capsys.readouterr().out


def test_credentials_stored_by_an_older_release_are_masked(cli: Cli, root: Path) -> None:
    path = root / "versions/000003/version.json"
    about = json.loads(path.read_text())
    del about["crc32"]
    about["config"]["lake"]["options"] = {"aws_secret_access_key": "stored-secret"}
    path.write_text(json.dumps(about))
    for output in (cli("show", "3"), cli("diff", "2", "3")):
        assert "aws_secret_access_key" in output
        assert "stored-secret" not in output
