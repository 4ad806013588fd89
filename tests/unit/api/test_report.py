"""The report of a model: what it says of rows that were judged, as a file that a browser opens without complaint."""

from __future__ import annotations

import base64
import io
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.__main__ import main
from sparkdl.api.inspection.error_analysis import _pictures
from sparkdl.dashboard.page import data_of
from sparkdl.errors import DataError
from tests.support.browser import opened

WINE = "data/wine/test.parquet"


@pytest.fixture(scope="module")
def model() -> sparkdl.TrainedModel:
    spec = sparkdl.DataSpec(features=("alcohol", "hue", "proline"), label="cultivar", standardize=True)
    net = nn.Sequential((nn.Dense(3),))
    return sparkdl.fit("data/wine/train.parquet", net, spec, training=sparkdl.Training(epochs=3), workers=1)


def evaluation(model: sparkdl.TrainedModel, data: Any) -> dict[str, Any]:
    return dict(model.report(data).fits[0]["evaluation"])


def test_confusion_calibration_and_mistakes_agree_with_the_predictions(model: sparkdl.TrainedModel) -> None:
    rows, found = pq.read_table(WINE), evaluation(model, WINE)
    p, actual = model.predict(rows), rows["cultivar"].to_pylist()
    guess = [model.classes[i] for i in p.argmax(axis=1)]
    expected = [
        [sum(a == x and g == y for a, g in zip(actual, guess, strict=True)) for y in model.classes]
        for x in model.classes
    ]
    assert found["confusion"] == expected
    assert found["rows"] == len(rows) == sum(rows for *_, rows in found["calibration"])
    wrong = sum(a != g for a, g in zip(actual, guess, strict=True))
    assert len(found["mistakes"]) == min(24, wrong)
    for one in found["mistakes"]:
        assert one["row"]["cultivar"] == one["actual"] != one["predicted"]
    assert {name for name, _ in found["importance"]["columns"]} == {"alcohol", "hue", "proline"}


def test_images_are_shown_as_png(model: sparkdl.TrainedModel) -> None:
    image = pytest.importorskip("PIL.Image")
    x = np.arange(2 * 5 * 4 * 3, dtype=np.uint8).reshape(2, 5, 4, 3) * 2
    for pixels, shown in zip(x, _pictures(x), strict=True):
        data = base64.b64decode(shown["image"].removeprefix("data:image/png;base64,"))
        assert np.array_equal(np.asarray(image.open(io.BytesIO(data))), pixels)


def test_the_report_opens_and_goes_side_by_side_with_a_model_that_has_none(
    model: sparkdl.TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model.report(WINE).save(str(tmp_path / "one.html"))
    model.save(str(tmp_path / "two" / "model"))
    page = tmp_path / "both.html"
    assert main(["report", str(tmp_path / "one.html"), str(tmp_path / "two" / "model"), "--output", str(page)]) == 0
    assert capsys.readouterr().out == f"report: {page}\n"
    assert [fit["name"] for fit in data_of(page.read_text())["fits"]] == ["one.html", "two"]
    assert page.stat().st_size < 2_000_000
    shown = opened(page.read_text(), tmp_path)
    assert "worst mistakes" in shown
    assert "2 fits: loss" in shown


def test_what_is_no_report_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "other.html").write_text("<p>hello</p>")
    assert main(["report", str(tmp_path / "other.html")]) == 2
    assert "it is no report of this package" in capsys.readouterr().err


def test_data_without_rows_are_an_error(model: sparkdl.TrainedModel) -> None:
    with pytest.raises(DataError, match="no rows to judge"):
        model.report(pq.read_table(WINE).slice(0, 0))
