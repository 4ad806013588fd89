"""The inputs of `encode`, and the count of rows during passes through an encoder."""

import io
import threading
from contextlib import contextmanager

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, pretrained
from sparkdl._base import counting as _counting
from sparkdl._base.counting import RowCounter, add_rows, show_count
from sparkdl.apps.text import finetune
from sparkdl.fitting.run.display import FitProgressDisplay
from sparkdl.fitting.shards import dataset
from sparkdl.train.callbacks import progress
from tests.support.pretrained import GOLDEN

pytest.importorskip("tokenizers")

TEXTS = ["my card", None, "a fee"]
ROWS = pd.DataFrame({"a": [f"card {i}" for i in range(1200)], "b": "fee", "y": ["p", "q"] * 600})


@pytest.fixture(scope="module")
def encoder():
    return pretrained.load(GOLDEN / "bert")


@pytest.fixture
def counts(monkeypatch):
    """The last text of each counter of a fit."""
    texts = []

    @contextmanager
    def record(counter):
        with show_count(counter):
            yield
        texts.append(counter.describe(1.0))

    for module in (dataset, finetune):
        monkeypatch.setattr(module, "show_count", record)
    return texts


class Awaited(io.StringIO):
    """A stream that tells when it has received a count."""

    def __init__(self):
        super().__init__()
        self.has_count = threading.Event()

    def write(self, text):
        if "embedding 1 of 4 rows" in text:
            self.has_count.set()
        return super().write(text)


def fit(rows, features, tune, **options):
    columns = {name: {"kind": "text", "encoder": str(GOLDEN / "bert"), "tune": tune} for name in features}
    spec = DataSpec(features, "y", columns=columns)
    training = {"epochs": 1, "steps_per_epoch": 1}
    return sparkdl.fit(rows, "tabular", spec, training=training, effort="fast", workers=1, **options)


@pytest.mark.parametrize(
    "values",
    [
        pd.DataFrame({"text": TEXTS}),
        pd.Series(TEXTS, dtype="string"),
        pa.array(TEXTS),
        pa.chunked_array([TEXTS]),
        pa.table({"text": TEXTS}),
        pa.record_batch({"text": TEXTS}),
    ],
    ids=lambda values: type(values).__name__,
)
def test_encode_embeds_the_rows_of_a_column(encoder, values):
    np.testing.assert_array_equal(encoder.encode(values), encoder.encode(TEXTS))


@pytest.mark.parametrize("values", [{"text": TEXTS}, ROWS, pa.table(ROWS)], ids=["dict", "pandas", "arrow"])
def test_encode_refuses_what_is_no_single_column(encoder, values):
    with pytest.raises(TypeError, match="one column"):
        encoder.encode(values)


@pytest.mark.parametrize(
    ("added", "expected"),
    [(0, "1,000 rows"), (500, "250 of 1,000 rows, 0:03:00 left"), (3000, "500 of 1,000 rows, 0:00:20 left")],
)
def test_a_counter_gives_the_time_left(added, expected):
    counter = RowCounter("embedding", 1000, per_row=2)
    counter.tally.add(added)
    assert counter.describe(60.0) == f"embedding {expected}"


def test_a_fit_displays_the_count(monkeypatch):
    for module in (_counting, progress):
        monkeypatch.setattr(module, "TICK_S", 0.001)
    stream = Awaited()
    shown = sparkdl.Progress(stream, interval_s=0)
    with FitProgressDisplay([shown], sparkdl.Training(dashboard=False), "y") as display:
        shown.start_phase("reading the data")
        with show_count(RowCounter("embedding", 4)):
            add_rows(1)
            assert stream.has_count.wait(30)
            assert "1 of 4" in display.collector.to_json()["phase"]
        assert not display.collector.count


def test_encode_writes_the_count(encoder, monkeypatch):
    monkeypatch.setattr(_counting, "TICK_S", 0.001)
    monkeypatch.setattr(_counting, "LINE_S", 0)
    monkeypatch.setattr("sys.stderr", stream := Awaited())
    monkeypatch.setattr("sparkdl.pretrained.encoder.BATCH_TEXTS", 1)

    class Waiting(list):
        def __iter__(self):
            yield self[0]
            assert stream.has_count.wait(30)
            yield from self[1:]

    assert len(encoder.encode(Waiting(["card"] * 4))) == 4


def test_encode_reads_a_stream_of_known_length_once(encoder):
    class Stream:
        texts = iter(["card"] * 4)

        def __len__(self):
            return 4

        def __iter__(self):
            return self.texts

    assert len(encoder.encode(Stream())) == 4


@pytest.mark.long
def test_a_fit_counts_each_row_once(counts):
    fit(ROWS, ["a", "b"], "frozen", valid=ROWS[:100])
    assert counts == ["embedding 1,300 of 1,300 rows, 0:00:00 left"]


@pytest.mark.long
def test_spark_counts_each_row_once(spark, counts):
    fit(spark.createDataFrame(ROWS), ["a"], "frozen")
    assert counts == ["embedding 1,200 of 1,200 rows, 0:00:00 left"]


@pytest.mark.long
def test_the_rounds_of_the_probe_change_nothing(counts, monkeypatch):
    model = fit(ROWS, ["a"], "full", valid=ROWS[:10])
    assert counts == ["fitting the output layer on 1,200 of 1,200 rows, 0:00:00 left"]
    monkeypatch.setattr(finetune, "MAX_ROUNDS", 1)
    np.testing.assert_array_equal(fit(ROWS, ["a"], "full", valid=ROWS[:10]).params, model.params)
