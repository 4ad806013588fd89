from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from sparkdl.dashboard.card import render_model_card
from sparkdl.dashboard.collector import Collector
from sparkdl.dashboard.page import render_page
from sparkdl.train import TrainState
from sparkdl.train.titles import LOSS_NOTE, format_title
from tests.support.browser import opened

MARKUP = "</script><script>document.title='taken'</script><img src=x onerror=\"document.title='taken'\">{{ 1 }}&amp;"
TITLES = {
    "sent_mb": "data sent by one worker (MB per epoch)",
    "staleness_max": "maximum staleness (updates)",
    "f1_macro": "F1 (macro)",
    "mean_iou": "mean IoU",
    "rmse/unit_price": "RMSE: unit_price",
    "log_loss": "log loss",
    "constructor": "constructor",  # a custom metric, named like a property of every JavaScript object
}


def record_fit(name: str = "digits") -> Collector:
    """Record a fit of three epochs with four steps each."""
    collector, run = Collector(name), TrainState(np.zeros(1), epochs=3, steps_per_epoch=4)
    collector.begin(run)
    for epoch in range(3):
        for step in range(4):
            run.step, run.step_in_epoch, run.epoch_rows = run.step + 1, step + 1, 32 * (step + 1)
            run.epoch_seconds = 0.1 * (step + 1)
            collector.step_end(run, {"loss": 1 / run.step, "lr": 0.1, "grad_norm": 1.0})
        run.epoch, run.step_in_epoch = epoch + 1, 0
        record = {"epoch": epoch + 1, "step": run.step, "loss": 1 / run.step, "val_loss": 0.5, MARKUP: 0.25}
        collector.epoch_end(run, record)
    collector.end(run)
    return collector


@pytest.mark.long
def test_markup_in_names_is_rendered_as_text(tmp_path: Path) -> None:
    dom = opened(render_page({"fits": [record_fit(MARKUP).to_json()]}), tmp_path)
    assert ">&lt;/script&gt;&lt;script&gt;" in dom
    assert "<title>Training report" in dom
    assert "<img" not in dom
    assert len(re.findall(r'<path class="line', dom)) >= 5


def test_titles_spell_out_keys_and_units() -> None:
    assert {key: format_title(key) for key in TITLES} == TITLES


@pytest.mark.parametrize(("metric", "is_explained"), [("log_loss", True), ("accuracy", False)])
def test_card_explains_the_loss_beside_the_log_loss(metric: str, is_explained: bool) -> None:
    outcome = {"verdict": None, "saved": {"epoch": 1, "loss": 0.5, metric: 0.4}, "parameters": 1, "networks": 1}
    assert (LOSS_NOTE in render_model_card("y", ["x"], outcome, None)) == is_explained


@pytest.mark.long
def test_page_has_the_same_titles_and_explains_the_log_loss(tmp_path: Path) -> None:
    fit = record_fit().to_json()
    fit["records"] = [record | dict.fromkeys([*TITLES, "meetings"], 1.0) for record in fit["records"]]
    metrics = {"loss": 0.5, "log_loss": 0.4}
    fit["verdict"] = {"summary": "better", "metrics": metrics, "baseline": metrics, "warnings": []}
    dom = opened(render_page({"fits": [fit]}), tmp_path)
    captions = re.findall("<figcaption><b>(.*?)</b>", dom)
    assert {title[0].upper() + title[1:] for title in TITLES.values()} <= set(captions)
    assert "Throughput (samples/s)" in captions
    assert "Meetings" not in captions  # the former name of "rounds"
    assert dom.count(f">{LOSS_NOTE}</div>") == 2  # below the verdict and below the chart


def test_embedded_data_cannot_close_the_script_element() -> None:
    text = render_page({"fits": [record_fit(MARKUP).to_json()]})
    assert text.count("</script>") == 2
    assert "</script><script>" not in text


def test_page_references_no_external_resources() -> None:
    allowed = {"http://www.w3.org/2000/svg"}  # an XML namespace, never fetched
    assert {*re.findall(r"(?:https?:)?//[\w.-]+\.[\w/]+", render_page())} <= allowed
    assert "connect-src 'self'" in render_page()
    assert "connect-src 'none'" in render_page({"fits": []})
