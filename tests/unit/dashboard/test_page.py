from __future__ import annotations

import re
from pathlib import Path

import numpy as np

from sparkdl.dashboard.collector import Collector
from sparkdl.dashboard.page import page
from sparkdl.train import Run
from tests.support.browser import opened

HOSTILE = "</script><script>document.title='taken'</script><img src=x onerror=\"document.title='taken'\">%SCRIPT%&amp;"


def trained(name: str = "digits") -> Collector:
    """A fit of three epochs of four updates, seen by a collector."""
    collector, run = Collector(name), Run(np.zeros(1), epochs=3, steps_per_epoch=4)
    collector.begin(run)
    for epoch in range(3):
        for step in range(4):
            run.step, run.step_in_epoch, run.epoch_rows = run.step + 1, step + 1, 32 * (step + 1)
            run.epoch_seconds = 0.1 * (step + 1)
            collector.step_end(run, {"loss": 1 / run.step, "lr": 0.1, "grad_norm": 1.0})
        run.epoch, run.step_in_epoch = epoch + 1, 0
        record = {"epoch": epoch + 1, "step": run.step, "loss": 1 / run.step, "val_loss": 0.5, HOSTILE: 0.25}
        collector.epoch_end(run, record)
    collector.end(run)
    return collector


def test_the_page_opens_without_complaint_and_takes_no_orders_from_data(tmp_path: Path) -> None:
    shown = opened(page({"fits": [trained(HOSTILE).to_json()]}), tmp_path)
    assert "<h1>&lt;/script&gt;&lt;script&gt;" in shown
    assert "<title>taken" not in shown
    assert "<img" not in shown
    assert len(re.findall(r'<path class="line', shown)) >= 5


def test_data_end_no_element_of_the_page() -> None:
    text = page({"fits": [trained(HOSTILE).to_json()]})
    assert text.count("</script>") == 2
    assert "</script><script>" not in text


def test_the_page_names_no_place_outside() -> None:
    allowed = {"http://www.w3.org/2000/svg"}  # a name, which nobody opens
    assert {*re.findall(r"(?:https?:)?//[\w.-]+\.[\w/]+", page())} <= allowed
    assert "connect-src 'self'" in page()
    assert "connect-src 'none'" in page({"fits": []})
