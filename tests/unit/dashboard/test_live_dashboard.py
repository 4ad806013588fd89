"""The live dashboard of an in-process fit, queried over HTTP."""

from __future__ import annotations

import io
import json
import re
import threading
from typing import Any
from urllib.request import urlopen

import pytest

import sparkdl
from sparkdl import Callback, Progress, nn
from sparkdl.dashboard.board import DashboardRegistry
from sparkdl.dashboard.collector import Collector
from sparkdl.errors import DataError
from sparkdl.train import TrainState

WINE = sparkdl.DataSpec(features=("alcohol", "hue"), label="cultivar", standardize=True, valid_fraction=0.2)


@pytest.fixture
def board(monkeypatch: pytest.MonkeyPatch) -> DashboardRegistry:
    """Replace the process-wide dashboard with a fresh one."""
    board = DashboardRegistry()
    monkeypatch.setattr("sparkdl.fitting.run.display.board", board)
    return board


def fit(*callbacks: Callback, data: str = "data/wine/train.parquet", **training: Any) -> sparkdl.TrainedModel:
    settings = sparkdl.Training(epochs=3, batch_size=64, **training)
    return sparkdl.fit(data, nn.Sequential((nn.Dense(3),)), WINE, training=settings, callbacks=callbacks, workers=1)


def fetch_record(out: io.StringIO) -> dict[str, Any]:
    """Fetch the newest fit's record from the URL printed to `out`."""
    (url,) = re.findall(r"^dashboard: (http://\S+)$", out.getvalue(), re.MULTILINE)
    with urlopen(url, timeout=60) as response:
        assert b"<!doctype html>" in response.read()
    with urlopen(url.replace("/?", "/data?"), timeout=60) as response:
        return json.loads(response.read())["fits"][0]  # type: ignore[no-any-return]


class FetchMidRun(Callback):
    """Fetches the dashboard record after the second epoch."""

    def __init__(self, out: io.StringIO) -> None:
        self.out = out
        self.seen: dict[str, Any] = {}

    def epoch_end(self, run: TrainState, logs: Any) -> None:
        if run.epoch == 2:
            self.seen = fetch_record(self.out)


def test_the_page_shows_a_fit_while_it_runs_and_after(board: DashboardRegistry) -> None:
    out = io.StringIO()
    fetcher = FetchMidRun(out)
    model = fit(Progress(out), fetcher)
    steps = fetcher.seen["steps_per_epoch"]
    assert (fetcher.seen["status"], fetcher.seen["step"], fetcher.seen["epochs"]) == ("training", 2 * steps, 3)
    assert fetcher.seen["left"] > 0
    assert fetcher.seen["updates"]["step"] == [*range(1, 2 * steps + 1)]
    after = fetch_record(out)
    assert (after["status"], after["left"]) == ("done", None)
    assert [record["val_loss"] for record in after["records"]] == pytest.approx(model.history["val_loss"], rel=1e-4)


def test_concurrent_fits_share_one_address(board: DashboardRegistry) -> None:
    out = io.StringIO()
    threads = [threading.Thread(target=fit, args=(Progress(out),)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert out.getvalue().count("dashboard: ") == 1
    assert len(board.fits) == 4


def test_selected_fit_is_complete_and_others_are_summarized(board: DashboardRegistry) -> None:
    for seed in (1, 2, 3):
        fit(Progress(io.StringIO()), seed=seed)
    second = [*board.fits][1]
    response = board.build_page_data({"fit": str(second)})
    assert response["differing"] == ["training.seed"]
    chosen, *others = response["fits"]
    assert (chosen["number"], chosen["about"]["settings"]["training.seed"]) == (second, "2")
    assert [other["about"]["settings"] for other in others] == [{"training.seed": "3"}, {"training.seed": "1"}]
    assert [len(other["records"]) for other in others] == [3, 3]
    assert "about" not in board.build_page_data({"fit": str(second), "known": str(second)})["fits"][0]


def test_no_port_is_opened_unless_the_url_is_printed(board: DashboardRegistry) -> None:
    fit(Progress(io.StringIO(), quiet=True))
    fit(Progress(io.StringIO(), rare=True))
    fit(Progress(io.StringIO()), dashboard=False)
    assert not board.is_serving
    assert not board.fits


def test_a_log_file_gets_the_address_with_its_first_line(board: DashboardRegistry) -> None:
    out = io.StringIO()
    fit(Progress(out, rare=True, interval_s=0))
    assert out.getvalue().startswith("dashboard: http")
    assert fetch_record(out)["status"] == "done"


def test_configured_address_opens_even_when_quiet(board: DashboardRegistry, capsys: pytest.CaptureFixture[str]) -> None:
    fit(Progress(io.StringIO(), quiet=True), dashboard="127.0.0.1:0")
    assert fetch_record(io.StringIO(capsys.readouterr().err))["status"] == "done"
    assert board.is_serving


def test_invalid_data_is_shown_as_a_failed_fit(board: DashboardRegistry) -> None:
    out = io.StringIO()
    with pytest.raises(DataError):
        fit(Progress(out), data="data/digits/train.parquet")
    response = fetch_record(out)
    assert response["status"] == "failed"
    assert response["reason"].startswith("DataError: ")


def test_busy_port_falls_back_to_a_free_one(board: DashboardRegistry, caplog: pytest.LogCaptureFixture) -> None:
    first, _ = board.serve("127.0.0.1", 0)
    assert board.serve("127.0.0.1", 0) == (first, False)
    port = int(first.partition("/?")[0].rpartition(":")[2])
    second, new = board.serve("127.0.0.1", port)
    assert new
    assert second not in ("", first)
    assert f"cannot listen on 127.0.0.1 port {port}" in caplog.text


def test_oldest_finished_fits_are_evicted(board: DashboardRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sparkdl.dashboard.board.MAX_FITS", 3)
    fits = [Collector(str(i)) for i in range(6)]
    for one in fits:
        board.add(one)
        if one is not fits[0]:
            one.end(TrainState(params=[]))  # type: ignore[arg-type]
    assert [*board.fits.values()] == [fits[0], *fits[4:]]


def test_collector_errors_do_not_propagate() -> None:
    collector = Collector()
    collector.step_end(None, {})  # type: ignore[arg-type]
    collector.epoch_end(None, {})  # type: ignore[arg-type]
    assert collector.to_json()["step"] == 0


@pytest.mark.parametrize("setting", ["somewhere", 70_000, ":80", "host:", -1])
def test_invalid_address_is_rejected(setting: Any) -> None:
    with pytest.raises(ValueError, match='dashboard must be true, false, a port up to 65535, or "HOST:PORT"; got'):
        sparkdl.Training(dashboard=setting)
