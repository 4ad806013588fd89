"""Contents and rendering of model reports."""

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
from sparkdl.api.inspection.error_analysis import _encode_thumbnails
from sparkdl.compiled import kernel_status
from sparkdl.dashboard.page import extract_embedded_report_data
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
    rows, result = pq.read_table(WINE), evaluation(model, WINE)
    p, actual = model.predict(rows), rows["cultivar"].to_pylist()
    predicted = [model.classes[i] for i in p.argmax(axis=1)]
    expected = [
        [sum(a == x and g == y for a, g in zip(actual, predicted, strict=True)) for y in model.classes]
        for x in model.classes
    ]
    assert result["confusion"] == expected
    assert result["rows"] == len(rows) == sum(rows for *_, rows in result["calibration"])
    wrong = sum(a != g for a, g in zip(actual, predicted, strict=True))
    assert len(result["mistakes"]) == min(24, wrong)
    for one in result["mistakes"]:
        assert one["row"]["cultivar"] == one["actual"] != one["predicted"]
    assert {name for name, _ in result["importance"]["columns"]} == {"alcohol", "hue", "proline"}


def test_images_are_shown_as_png(model: sparkdl.TrainedModel) -> None:
    image = pytest.importorskip("PIL.Image")
    x = np.arange(2 * 5 * 4 * 3, dtype=np.uint8).reshape(2, 5, 4, 3) * 2
    for pixels, rendered in zip(x, _encode_thumbnails(x), strict=True):
        data = base64.b64decode(rendered["image"].removeprefix("data:image/png;base64,"))
        assert np.array_equal(np.asarray(image.open(io.BytesIO(data))), pixels)


@pytest.mark.long
def test_report_command_compares_a_report_with_a_model_folder(
    model: sparkdl.TrainedModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model.report(WINE).save(str(tmp_path / "one.html"))
    model.save(str(tmp_path / "two" / "model"))
    page = tmp_path / "both.html"
    assert main(["report", str(tmp_path / "one.html"), str(tmp_path / "two" / "model"), "--output", str(page)]) == 0
    assert capsys.readouterr().out == f"report: {page}\n"
    assert [fit["name"] for fit in extract_embedded_report_data(page.read_text())["fits"]] == ["one.html", "two"]
    assert page.stat().st_size < 2_000_000
    rendered = opened(page.read_text(), tmp_path)
    assert "<h2>Worst predictions</h2>" in rendered
    assert "<h2>Confusion matrix</h2>" in rendered
    kernels = "compiled</p>" if kernel_status().path == "compiled" else "NumPy fallback on"
    assert f"parameters · Kernels: {kernels}" in rendered
    assert "2 fits: training loss" in rendered


def test_foreign_html_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "other.html").write_text("<p>hello</p>")
    assert main(["report", str(tmp_path / "other.html")]) == 2
    assert "is not a sparkdl report" in capsys.readouterr().err


def test_report_from_a_newer_release_is_rejected(model: sparkdl.TrainedModel) -> None:
    with pytest.raises(ValueError, match="format version 2"):
        extract_embedded_report_data(model.report().html.replace('"version":1', '"version":2'))


def test_empty_data_is_rejected(model: sparkdl.TrainedModel) -> None:
    with pytest.raises(DataError, match="no rows"):
        model.report(pq.read_table(WINE).slice(0, 0))


def test_a_report_prints_as_one_line_without_its_rows(model: sparkdl.TrainedModel) -> None:
    text = repr(model.report(WINE))
    assert "save(" in text
    assert len(text) < 120
