"""A single output file replaces sparkdl's earlier one, and any other file only if the user asks for that."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from matplotlib.figure import Figure

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.lake import Registry
from sparkdl.train import HistoryFile
from tests.support.commands import run_command
from tests.support.released_commands import SCORE, write_inputs
from tests.support.releases import GOLDEN, PREVIOUS_RELEASE, make_rows

pytestmark = pytest.mark.usefixtures("one_core")

ASSUMED = "--workers 2 --set simulate.rows=64 --set simulate.compute_s=0.1 --set data.synthetic=64"
TRAIN = "train train.toml --set training.backend=threads"
REPLAY = "replay lake.toml --from 2024-01-02 --to 2024-01-03"
# Other programs' files that resemble sparkdl's.
FOREIGN = {
    ".html": b"<!doctype html><title>Sales</title><p>Forecast with sparkdl</p>",
    ".csv": b"epoch,loss,seconds\n1,0.5,3\n",
    ".json": json.dumps({"loss": 0.5, "as_of": "2024-01-04", "inputs": []}, indent=2).encode(),
}


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(GOLDEN / PREVIOUS_RELEASE, tmp_path)


def run(line):
    """Run a command and return its output. A refusal raises ConfigError, and must be all that the command prints."""
    code, output = run_command(*(Path(word).absolute() if word.startswith("./") else word for word in line.split()))
    if code == ConfigError.exit_code:
        assert output.startswith("error: ")
        raise ConfigError(output)
    assert code == 0, output
    return output


def command(line):
    return lambda path, overwrite: run(f"{line.format(path)} {'--overwrite' * overwrite}")


def fit_with_history(path, overwrite):
    callbacks = [HistoryFile(path, overwrite=overwrite)]
    sparkdl.fit(make_rows(), "mlp", label="label", features=["a", "b"], epochs=1, workers=1, callbacks=callbacks)


def call(get_method):
    return lambda path, overwrite: get_method(sparkdl.load("model"))(path, overwrite=overwrite)


def export_beside(path, overwrite):
    sparkdl.load("model").save_onnx(path.removesuffix(".json"), overwrite=overwrite)


def monitor(path, overwrite):
    if not Path("scored").exists():
        run(f"{SCORE} 2024-01-04")
    command("monitor lake.toml --as-of 2024-01-04 --json {}")(path, overwrite)


def on_spark(name, write):
    return pytest.param(name, write, True, id=name, marks=pytest.mark.long)


WRITERS = {
    "report.html": command("report model --output {}"),
    "evaluate.json": command("evaluate model rows.parquet --json {}"),
    "history.csv": command(f"{TRAIN} --set output.history={{}}"),
    "simulate.svg": command(f"simulate simulate.toml {ASSUMED} --plot {{}}"),
    "plan.png": command(f"plan simulate.toml {ASSUMED} --plot {{}}"),
    "saved.html": call(lambda model: model.report().save),
    **{f"curves.{suffix}": call(lambda model: model.history.plot) for suffix in ("pdf", "jpg")},
    "model.onnx": call(lambda model: model.save_onnx),
    "model.onnx.json": export_beside,
    "callback.json": fit_with_history,
    "callback.jsonl": fit_with_history,
}


@pytest.mark.parametrize(
    ("name", "write", "needs_spark"),
    [
        *(pytest.param(name, write, False, id=name) for name, write in WRITERS.items()),
        on_spark("retrain.json", command("retrain lake.toml --as-of 2024-01-04 --json {}")),
        on_spark("monitor.json", monitor),
        on_spark("replay.json", command(f"{REPLAY} --json {{}}")),
        on_spark("replay.pdf", command(f"{REPLAY} --plot {{}}")),
    ],
)
def test_only_an_own_file_is_replaced_without_consent(name, write, needs_spark, request):
    if needs_spark:
        request.getfixturevalue("spark")
    Path("simulate.toml").write_text('[data]\nfeatures = ["x"]\nlabel = "y"\nshape = [4]\n[model]\nname = "mlp"\n')
    path = Path(name)
    if path.suffix in (".png", ".svg", ".pdf", ".jpg"):
        Figure(figsize=(1, 1)).savefig(path)
    else:
        path.write_bytes(FOREIGN.get(path.suffix, b"notes about sparkdl"))
    path.chmod(0o640)
    foreign = path.read_bytes()
    before = sorted(Path().iterdir())
    with pytest.raises(ConfigError, match=f"{name} .*overwrite"):
        write(name, overwrite=False)
    assert path.read_bytes() == foreign
    assert [each for each in sorted(Path().iterdir()) if each.name != "scored"] == before
    write(name, overwrite=True)
    assert path.read_bytes() != foreign
    os.utime(path, (0, 0))
    write(name, overwrite=False)
    assert path.stat().st_mtime > 0
    assert path.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    "line",
    [
        f"{TRAIN} --set output.history=rows.parquet",
        f"{TRAIN} --set output.metrics=train.toml",
        f"{TRAIN} --set output.metrics=both.json --set output.history=both.json",
        f"{TRAIN} --set data.train=r*.parquet --set output.history=rows.parquet",
        "evaluate model rows.parquet --json link",
        "evaluate model rows.parquet --json model/model.json",
        "report model --output model/report.html",
        "init --data rows.parquet --label label --output rows.parquet",
    ],
)
def test_an_input_is_never_replaced(line):
    Path("link").symlink_to("rows.parquet")
    with pytest.raises(ConfigError, match="which this command uses"):
        run(f"{line} --overwrite")


@pytest.mark.parametrize("name", ["report.html", "metrics.json"])
def test_overwrite_does_not_cover_a_file_that_the_user_has_not_named(name):
    Path("model", name).write_bytes(FOREIGN[Path(name).suffix])
    with pytest.raises(ConfigError, match=f"model/{name}"):
        run(f"{TRAIN} --output model --overwrite")


def test_overwrite_covers_the_named_metrics_file():
    Path("scores.json").write_bytes(FOREIGN[".json"])
    run(f"{TRAIN} --set output.metrics=scores.json --overwrite")
    assert json.loads(Path("scores.json").read_text())["train.epoch"] > 0


def test_the_registry_keeps_another_page(caplog):
    page = Path("registry/golden/index.html")
    page.write_bytes(FOREIGN[".html"])
    registry = Registry.at("registry", "golden")
    registry.rollback()
    assert page.read_bytes() == FOREIGN[".html"]
    assert "index.html is kept" in caplog.text
    page.unlink()
    registry.pin("an audit")
    registry.unpin("the audit is over")
    assert "the audit is over" in page.read_text()
