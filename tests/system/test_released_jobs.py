"""The job scripts that each release shipped still run with today's package, because users keep copies of them."""

import json
import runpy
import signal
import sys

import pyarrow.parquet as pq
import pytest

import sparkdl
from tests.support.releases import DAYS, GOLDEN, make_rows

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")]

CONFIG = """
[data]
features = ["a", "b"]
label = "label"
{data}
[model]
name = "mlp"
hidden = [4]
[training]
epochs = 2
workers = 1
"""
FILES = 'train = "rows.parquet"\nvalid_fraction = 0.25'
MODEL = str(GOLDEN / "fa8dc0c/classification/model")


def releases_with(*jobs):
    """Parametrize over the releases that have these scripts. Of releases with identical scripts, one is enough."""
    releases = {}
    for path in sorted(GOLDEN.glob(f"*/jobs/{jobs[0]}.py")):
        scripts = tuple(path.with_stem(job).read_bytes() for job in jobs)
        releases.setdefault(scripts, path.parts[-3])
    return pytest.mark.parametrize("release", list(releases.values()))


@pytest.fixture
def run_job(release, spark, tmp_path, monkeypatch, capsys):
    """Return a function that runs one of the release's scripts in the shared session, and returns its output."""

    def run(job, *arguments):
        monkeypatch.setattr(sys, "argv", [f"{job}.py", *arguments])
        with pytest.raises(SystemExit) as stopped:
            runpy.run_path(str(GOLDEN / release / "jobs" / f"{job}.py"), run_name="__main__")
        output = capsys.readouterr()
        assert stopped.value.code == 0, output.out + output.err
        return output.out

    pq.write_table(make_rows(), tmp_path / "rows.parquet")
    handler = signal.getsignal(signal.SIGINT)
    yield run
    signal.signal(signal.SIGINT, handler)


def write_config(folder, data=FILES, sections=""):
    (folder / "job.toml").write_text(CONFIG.format(data=data) + sections)
    return str(folder / "job.toml")


@releases_with("train")
def test_train(run_job, tmp_path):
    run_job("train", write_config(tmp_path, sections='[output]\nmodel = "model"'))
    assert sparkdl.load(str(tmp_path / "model")).history["epoch"] == [1, 2]


@releases_with("evaluate")
def test_evaluate(run_job, tmp_path):
    run_job("evaluate", MODEL, str(tmp_path / "rows.parquet"), "--json", str(tmp_path / "metrics.json"))
    expected = sparkdl.load(MODEL).evaluate(make_rows())
    assert json.loads((tmp_path / "metrics.json").read_text()) == pytest.approx(expected)


@releases_with("predict")
def test_predict(run_job, tmp_path):
    run_job("predict", MODEL, str(tmp_path / "rows.parquet"), str(tmp_path / "scored"))
    scored = pq.read_table(tmp_path / "scored")
    assert scored["prediction"].to_pylist() == sparkdl.load(MODEL).predict_labels(make_rows()).tolist()


@releases_with("tune")
def test_tune(run_job, tmp_path):
    sections = '[tune]\nslots = 1\nsampler = { name = "grid" }\nspace = { "optimizer.lr" = [0.01, 0.1] }\n'
    output = run_job("tune", write_config(tmp_path, sections=sections + '[output]\nmodel = "model"'))
    assert "# best hyperparameters" in output
    assert sparkdl.load(str(tmp_path / "model")).classes == ("no", "yes")


@releases_with("plan")
def test_plan(run_job, tmp_path):
    output = run_job("plan", write_config(tmp_path), "--set", "training.master=threads", "--workers", "2", "--json")
    assert 2 in {row["workers"] for row in json.loads(output)["epochs"]}


@releases_with("doctor")
def test_doctor(run_job):
    assert "Python" in run_job("doctor", "--workers", "1")


@releases_with("retrain", "predict")
def test_retrain_and_score_from_the_registry(run_job, tmp_path):
    registry = str(tmp_path / "registry")
    sections = f'[lake]\npath = "{GOLDEN}/f2e516a/lake"\npartition = "day"\n[evaluation]\nholdout = 1\n'
    sections += f'[registry]\npath = "{registry}"\nname = "m"\n'
    run_job("retrain", write_config(tmp_path, data="", sections=sections), "--as-of", DAYS[1])
    run_job("predict", "--registry", registry, "--name", "m", "--as-of", DAYS[2], str(tmp_path / "scored"))
    assert pq.read_table(tmp_path / "scored")["model_version"].to_pylist() == 48 * ["000001"]


@releases_with("monitor", "replay")
def test_monitor_and_replay_reach_their_commands(run_job):
    assert "--as-of" in run_job("monitor", "--help")
    assert "--plot" in run_job("replay", "--help")
