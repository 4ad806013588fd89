"""A running, an interrupted and a reopened fit in JupyterLab. The test leaves screenshots in its temporary folder."""

import json
import secrets
import shutil
import subprocess
import sys

import nbformat
import pytest

from tests.support.spark_processes import ROOT, environment
from tests.support.waits import wait_until

pytestmark = pytest.mark.long

TIMEOUT_MS = 240_000
LABEL = "<b>$1 or $2</b>"
CELLS = [
    f"""import pandas as pd, sparkdl
rows = pd.read_csv({str(ROOT / "data/income/train.csv")!r}).rename(columns={{"income": {LABEL!r}}})
model = sparkdl.fit(rows, "mlp", label={LABEL!r}, epochs=100_000)""",
    "model",
    "sparkdl.get_partial_result()",
    f"model = sparkdl.fit(rows.assign(leak=rows[{LABEL!r}]), label={LABEL!r}, epochs=3)",
]


@pytest.fixture
def lab_url(tmp_path):
    """Start JupyterLab on the loopback interface, without its requests for news and extensions."""
    pytest.importorskip("jupyterlab")
    token = secrets.token_hex()
    folders = {f"JUPYTER_{name}_DIR": str(tmp_path / name) for name in ("CONFIG", "DATA", "RUNTIME")}
    command = [sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root", "--ip=127.0.0.1", "--port=0"]
    command += ["--expose-app-in-browser", "--LabApp.news_url=None", "--LabApp.extension_manager=readonly"]
    command += ["--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment(JUPYTER_TOKEN=token, **folders)) as server:
        try:
            wait_until(lambda: list((tmp_path / "RUNTIME").glob("jpserver-*-open.html")))
            port = json.loads(next((tmp_path / "RUNTIME").glob("jpserver-*.json")).read_text())["port"]
            yield f"http://127.0.0.1:{port}/lab/tree/fit.ipynb?token={token}"
        finally:
            server.terminate()


@pytest.fixture
def page():
    api = pytest.importorskip("playwright.sync_api")
    with api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1200, "height": 1700})
        page.set_default_timeout(TIMEOUT_MS)
        yield page
        browser.close()


def execute(page, command, **arguments):
    page.evaluate("([name, args]) => { jupyterapp.commands.execute(name, args) }", [command, arguments])


def check_themes(page, path):
    """Assert that the labels of the curves are dark in the light theme, and light in the dark theme."""
    for theme, color in (("Dark", "255, 255, 255"), ("Light", "0, 0, 0")):
        execute(page, "apputils:change-theme", theme=f"JupyterLab {theme}")
        page.wait_for_selector(f"body[data-jp-theme-name='JupyterLab {theme}']", state="attached")
        page.wait_for_selector("#jupyterlab-splash", state="detached")
        assert color in page.evaluate("getComputedStyle(document.querySelector('.sparkdl-card svg text')).fill")
        page.screenshot(path=f"{path}-{theme.lower()}.png")


def test_a_fit_is_shown_live_interrupted_and_after_reopening(lab_url, page, tmp_path):
    path = tmp_path / "fit.ipynb"
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python 3"}}
    nbformat.write(nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, CELLS)], metadata=kernel), path)
    page.goto(lab_url)
    page.wait_for_function("window.jupyterapp?.shell.currentWidget?.sessionContext?.kernelDisplayStatus === 'idle'")
    cards = page.locator(".sparkdl-card")

    execute(page, "notebook:run-cell-and-select-next")
    page.locator(".sparkdl-card svg", has_text="accuracy").wait_for()
    earlier = cards.inner_text()
    wait_until(lambda: cards.inner_text() != earlier)
    assert f"task: classification of '{LABEL}'" in cards.inner_text()
    assert page.locator(".sparkdl-card [role=progressbar]").count() == 1
    check_themes(page, tmp_path / "running")

    execute(page, "notebook:interrupt-kernel")
    for expected in ("Get the partial result with sparkdl.get_partial_result()", "NameError", "To continue, pass"):
        page.locator(".jp-OutputArea-output", has_text=expected).wait_for()
        page.wait_for_function("jupyterapp.shell.currentWidget.sessionContext.kernelDisplayStatus === 'idle'")
        execute(page, "notebook:run-cell-and-select-next")
    cards.filter(has_text="finished in").wait_for()
    assert "interrupted after" in cards.first.inner_text()
    assert page.get_by_text("nearly determines the label").count() == 1
    check_themes(page, tmp_path / "interrupted")

    shown = cards.all_inner_texts()
    page.evaluate("jupyterapp.shell.currentWidget.context.save()")
    page.evaluate("jupyterapp.shell.currentWidget.sessionContext.shutdown()")
    page.reload()
    cards.nth(2).wait_for()
    check_themes(page, tmp_path / "reopened")
    assert cards.all_inner_texts() == shown
    assert page.locator(".sparkdl-card mjx-container, .sparkdl-card b b, .sparkdl-card a").count() == 0
    card, *warnings = nbformat.read(path, 4).cells[3].outputs
    assert card.output_type == "display_data"
    assert [output.data for output in warnings] == [{"text/plain": ""}] * len(warnings)
