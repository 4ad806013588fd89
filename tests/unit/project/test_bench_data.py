"""`python -m bench.data` downloads, verifies and writes atomically, and benchmarks without data name it."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pandas as pd
import pytest

from bench.data import catalog
from bench.data.__main__ import main
from bench.data.download import Source, fetch
from bench.data.errors import PreparationError
from bench.data.folder import require_all, require_data
from bench.data.prepare import Dataset, prepare

ROOT = Path(__file__).resolve().parents[3]
CSV = b"x,_test\n1,False\n2,True\n3,False\n"


class Publisher(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response({"/gone": 404, "/moved": 302}.get(self.path, 200))
        self.send_header("Location", "/rows")
        self.send_header("Content-Length", str(len(CSV)))
        self.end_headers()
        self.wfile.write({"/cut": CSV[:5], "/changed": CSV.upper()}.get(self.path, CSV))

    def log_message(self, *args):
        pass


@pytest.fixture
def publish(monkeypatch, tmp_path):
    """A function that returns a data set whose source is a route of a loopback server."""
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("SPARKDL_DATA", str(tmp_path))

    def describe(route):
        url = f"http://127.0.0.1:{server.server_port}/{route}"
        source = Source(f"{route}.csv", url, hashlib.sha256(CSV).hexdigest())
        return Dataset(f"small/{route}.parquet", pd.read_csv, [source], rows=3, test_rows=1)

    with HTTPServer(("127.0.0.1", 0), Publisher) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield describe
        server.shutdown()


def test_a_failure_sets_the_exit_code_and_the_rest_is_prepared(publish, monkeypatch, capsys):
    monkeypatch.setattr(catalog, "DATASETS", [publish("gone"), publish("moved")])
    assert main(["small"]) == 1
    assert "not prepared: small/gone\n" in capsys.readouterr().err
    assert pd.read_parquet(require_data("small/moved.parquet")).x.tolist() == [1, 2, 3]


@pytest.mark.parametrize(("route", "reason"), [("gone", "404"), ("cut", "5 of 31 bytes"), ("changed", "SHA-256")])
def test_a_bad_download_leaves_nothing(publish, tmp_path, route, reason):
    with pytest.raises(PreparationError, match=f"{reason}.*/{route} by hand"):
        fetch(publish(route).sources[0], tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_page_in_place_of_an_archive_is_not_kept(publish, tmp_path):
    with pytest.raises(PreparationError, match="archive"):
        fetch(Source("rows.zip", publish("rows").sources[0].url), tmp_path)
    assert not list(tmp_path.iterdir())


def test_files_supplied_by_hand_are_verified_and_used(publish, monkeypatch, tmp_path):
    monkeypatch.setattr(catalog, "DATASETS", [publish("rows")])
    arguments = ["--offline", "--downloads", str(tmp_path)]
    assert main(arguments) == 1
    (tmp_path / "rows.csv").write_bytes(CSV.replace(b"1", b"7"))
    assert main(arguments) == 1
    (tmp_path / "rows.csv").write_bytes(CSV)
    assert main(arguments) == 0


@pytest.mark.parametrize("count", ["rows", "test_rows"])
def test_row_counts_of_new_and_existing_files_are_checked(publish, tmp_path, count):
    right = publish("rows")
    wrong = replace(right, **{count: 2})
    with pytest.raises(PreparationError, match="got 3 and 1"):
        prepare(wrong, tmp_path, tmp_path)
    assert not list((tmp_path / "small").iterdir())
    prepare(right, tmp_path, tmp_path)
    with pytest.raises(PreparationError, match=r"got 3 and 1\. Delete"):
        prepare(wrong, tmp_path, tmp_path)


def test_partitions_are_written_as_folders(tmp_path):
    days = {f"day={day}": pd.DataFrame({"x": [0.5]}) for day in (1, 2)}
    prepare(Dataset("lake", lambda: days, [], rows=2), tmp_path, tmp_path)
    assert pd.read_parquet(tmp_path / "lake").day.tolist() == [1, 2]


def test_an_unknown_name_gets_the_nearest():
    with pytest.raises(PreparationError, match="large/soccer"):
        catalog.select_datasets(["large/socer"])


def test_the_named_command_selects_the_missing_data(monkeypatch, tmp_path):
    monkeypatch.setenv("SPARKDL_DATA", str(tmp_path))
    assert main(["--offline", "replays/flights"]) == 0
    with pytest.raises(SystemExit) as stopped:
        require_all(*(dataset.path for dataset in catalog.DATASETS))
    names = re.search(r"`python -m bench.data (.*?)`", stopped.value.code)[1].split()
    assert catalog.select_datasets(names) == [each for each in catalog.DATASETS if each.name != "replays/flights"]


@pytest.mark.long
def test_a_benchmark_without_data_fails(monkeypatch, tmp_path):
    monkeypatch.setenv("SPARKDL_DATA", str(tmp_path))
    command = [sys.executable, "-m", "bench.tasks.backtests", "stores"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1
    assert "`python -m bench.data backtests/stores`" in done.stderr


def test_every_source_is_used_and_pinned():
    sources = {source for dataset in catalog.DATASETS for source in dataset.sources}
    assert {source.name for source in sources} == set(catalog.SOURCES)
    for source in sources:
        assert source.sha256 or source.name.endswith((".zip", ".tgz"))
        assert "github" not in source.url or re.search("/[0-9a-f]{40}", source.url)


def test_rivals_are_pinned_to_the_versions_of_the_tests():
    lines = (ROOT / "bench/requirements.txt").read_text().splitlines()
    pins = dict(line.split("==") for line in lines if line and not line.startswith("#"))
    for file in ("constraints.txt", ".ci/heavy_packages"):
        for name, version in re.findall(r"([\w-]+)==([\w.]+)", (ROOT / file).read_text()):
            assert pins.get(name, version) == version, name
