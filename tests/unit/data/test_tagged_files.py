"""Tagged sentences in the forms in which people keep them. Every form and every way to call `fit` gives one tagger."""

import json
import re
from contextlib import nullcontext

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.__main__ import main
from sparkdl.columns.conventions.tagged_words import read_tagged_words
from sparkdl.columns.conventions.word_rows import find_sentence_column, group_words
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.files import open_file_dataset
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
QUIET = {"workers": 1, "epochs": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
NAMES = ["O", "B-THING", "B-CODE"]
TAGS = {"card": "B-THING", "xyz": "B-CODE"}
RNG = np.random.default_rng(0)
WORDS = [RNG.choice(["my", "the", "is", '"', ",", "#", *TAGS], RNG.integers(4, 9)).tolist() for _ in range(48)]
ROWS = pd.DataFrame({"words": WORDS, "tags": [[TAGS.get(word, "O") for word in row] for row in WORDS]})
TEXTS = ROWS["words"].map(" ".join)
WORD_ROWS = ROWS.explode(["words", "tags"]).reset_index(names="sentence_id")


def find_entities(convert):
    return [[convert(*each.span(), TAGS[each[0]][2:]) for each in re.finditer("card|xyz", text)] for text in TEXTS]


def as_csv(frame, **options):
    return "rows.csv", lambda path: frame.to_csv(path, index=False, **options)


def as_json(**columns):
    return "rows.jsonl", lambda path: pd.DataFrame(columns).to_json(path, orient="records", lines=True)


def as_lines(name, line, head="", between="\n"):
    sentences = [
        "".join(line.format(i + 1, *pair) for i, pair in enumerate(zip(*row, strict=True))) for row in ROWS.to_numpy()
    ]
    return name, lambda path: path.write_bytes((head + between.join(sentences)).encode())


def write_numbered(path):
    """Write integer tags with the metadata of `datasets.Dataset.to_parquet`."""
    feature = {"feature": {"names": NAMES, "_type": "ClassLabel"}, "_type": "Sequence"}
    table = pa.table({"words": WORDS, "tags": [list(map(NAMES.index, row)) for row in ROWS["tags"]]})
    pq.write_table(
        table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": {"tags": feature}}})}), path
    )


FORMS = {
    "lists in JSON": as_json(**ROWS),
    "lists in CSV": as_csv(ROWS),
    "arrays in CSV": as_csv(ROWS.map(np.array)),
    "JSON in CSV": as_csv(ROWS.map(json.dumps)),
    "between spaces": as_csv(ROWS.map(" ".join)),
    "offsets": as_json(words=TEXTS, tags=find_entities(lambda *entity: entity)),
    "offsets in CSV": as_csv(pd.DataFrame({"words": TEXTS, "tags": find_entities(lambda *entity: entity)})),
    "offsets of spaCy": as_json(words=TEXTS, tags=[{"entities": row} for row in find_entities(lambda *entity: entity)]),
    "offsets as objects": as_json(
        words=TEXTS, tags=find_entities(lambda a, b, kind: {"start": a, "end": b, "label": kind})
    ),
    "offsets of Prodigy": as_json(
        words=TEXTS,
        tags=[row or None for row in find_entities(lambda a, b, kind: {"start": a, "end": b, "label": kind})],
    ),
    "CoNLL": as_lines("rows.conll", "{1}\t{2}\n", between="\t\n"),
    "CoNLL-2003": as_lines("rows.txt", "{1} NN I-NP {2}\r\n", "-DOCSTART- -X- -X- O\r\n\r\n", "\r\n"),
    "numbered words": as_lines("rows.tsv", "{0}\t{1}\t{2}\tO\n", between="\n# sent_id = 7\n"),
    "with a header": as_lines("rows.tsv", "{1}\t{2}\n", "words\ttags\n"),
    "a word per row": as_csv(WORD_ROWS),
    "numbers only at the start": as_csv(WORD_ROWS.assign(sentence_id=WORD_ROWS["sentence_id"].drop_duplicates())),
    "a word per row in Parquet": ("rows.parquet", WORD_ROWS.to_parquet),
    "names in the metadata": ("rows.parquet", write_numbered),
}


def write(form, folder):
    name, save = FORMS[form]
    save(folder / name)
    return str(folder / name)


def count_tags(model):
    assert model.data.spec.task_name == "tagging"
    assert model.data.train_rows + model.data.valid_rows == len(ROWS)
    return set(model.classes)


@pytest.fixture(scope="module")
def tagger():
    return sparkdl.fit(ROWS, BERT, label="tags", **QUIET)


@pytest.mark.parametrize("form", FORMS)
def test_each_form_is_evaluated_as_its_lists(tagger, form, tmp_path):
    assert tagger.evaluate(write(form, tmp_path)) == pytest.approx(tagger.evaluate(ROWS), abs=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("columns", [{"label": "tags"}, {"spec": DataSpec(["words"], "tags")}], ids=["short", "spec"])
def test_each_form_trains_a_tagger(form, columns, tmp_path):
    assert count_tags(sparkdl.fit(write(form, tmp_path), BERT, **columns, **QUIET)) == {*NAMES}


@pytest.mark.parametrize("form", ["CoNLL", "offsets", "a word per row"])
def test_the_command_line_trains_a_tagger(form, tmp_path):
    options = ["--set", f"model.name={BERT}", "--set", "training.epochs=1", "--output", str(tmp_path / "model")]
    assert main(["train", "--data", write(form, tmp_path), "--label", "tags", *options]) == 0
    assert count_tags(sparkdl.load(tmp_path / "model")) == {*NAMES}


@pytest.mark.parametrize("form", ["lists in CSV", "CoNLL", "a word per row"])
def test_a_file_is_scored_by_sentences(tagger, form, tmp_path):
    assert tagger.predict_labels(write(form, tmp_path)).tolist() == tagger.predict_labels(ROWS).tolist()


@pytest.mark.parametrize(
    "frame",
    [WORD_ROWS, pd.DataFrame({"words": TEXTS, "tags": find_entities(lambda *entity: list(entity))})],
    ids=["a word per row", "offsets"],
)
def test_a_pandas_frame_trains_a_tagger(frame):
    assert count_tags(sparkdl.fit(frame, BERT, label="tags", **QUIET)) == {*NAMES}


@pytest.mark.parametrize("form", ["a word per row in Parquet", "names in the metadata", "offsets", "CoNLL"])
def test_spark_reads_the_same_sentences(spark, tagger, form, tmp_path):
    from sparkdl.data.spark.files import read_files

    path = write(form, tmp_path)
    readers = {"offsets": spark.read.json, "CoNLL": lambda path: read_files(spark, path, info=tagger.data)}
    rows = readers.get(form, spark.read.parquet)(path)
    assert tagger.evaluate(rows) == pytest.approx(tagger.evaluate(ROWS), abs=1e-5)
    assert count_tags(sparkdl.fit(rows, BERT, DataSpec(["words"], "tags"), **QUIET)) == {*NAMES}


def test_computed_tags_do_not_get_the_names_of_their_source(spark, tmp_path):
    rows = spark.read.parquet(write("names in the metadata", tmp_path))
    swapped = rows.selectExpr("words", "transform(tags, tag -> 2 - tag) AS tags")
    assert sparkdl.fit(swapped, BERT, label="tags", **QUIET).classes == (0, 1, 2)


def test_numbered_tags_ask_for_their_names(caplog):
    rows = ROWS.assign(tags=[list(map(NAMES.index, row)) for row in ROWS["tags"]])
    assert sparkdl.fit(rows, BERT, label="tags", **QUIET).classes == (0, 1, 2)
    assert "data.tag_names" in caplog.text
    assert sparkdl.fit(rows, BERT, {"tag_names": NAMES}, label="tags", **QUIET).classes == tuple(NAMES)
    with pytest.raises(DataError, match=r"beyond data\.tag_names"):
        sparkdl.fit(rows, BERT, {"tag_names": NAMES[:2]}, label="tags", **QUIET)
    with pytest.raises(ConfigError, match="distinct strings"):
        DataSpec(["words"], "tags", tag_names=["O", "O"])


def test_words_without_sentences_are_classified_only_on_request():
    rows = WORD_ROWS.drop(columns="sentence_id")
    with pytest.raises(DataError, match="Tagging needs the sentences"):
        sparkdl.fit(rows, BERT, label="tags", **QUIET)
    assert sparkdl.fit(rows, BERT, label="tags", task="classification", **QUIET).predict(rows).shape == (len(rows), 3)


def test_a_table_of_words_keeps_its_rows_for_the_tabular_network():
    model = sparkdl.fit(WORD_ROWS, "tabular", label="tags", effort="fast", **QUIET)
    assert model.predict(WORD_ROWS).shape == (len(WORD_ROWS), 3)


def test_a_sentence_may_continue_in_the_next_batch():
    batches = pa.Table.from_pandas(WORD_ROWS).to_batches(max_chunksize=3)
    assert pa.Table.from_batches(group_words(batches, "sentence_id", ["words"]))["words"].to_pylist() == WORDS


def test_conllu_has_named_columns_without_contractions(tmp_path):
    words = [("1-2", "zum", "_"), ("1", "zu", "ADP"), ("2", "dem", "DET"), ("3", "Haus", "NOUN")]
    lines = "".join(f"{number}\t{form}\t_\t{tag}" + "\t_" * 6 + "\n" for number, form, tag in words)
    (tmp_path / "de.conllu").write_text(f"# newdoc\n# text = zum Haus\n{lines}\n" * 2)
    table = pa.Table.from_batches(open_file_dataset(tmp_path / "de.conllu").batches())
    assert table["upos"].to_pylist() == [["ADP", "DET", "NOUN"]] * 2


@pytest.mark.parametrize(("label", "expected"), [("XPOS", {"APPR", "NN"}), ("tags", {"ADP", "NOUN"}), ("xpso", None)])
def test_the_label_selects_a_column_of_conllu(label, expected, tmp_path):
    words = [("1", "zu", "ADP", "APPR"), ("2", "Haus", "NOUN", "NN")]
    lines = "".join(f"{number}\t{form}\t_\t{upos}\t{xpos}" + "\t_" * 5 + "\n" for number, form, upos, xpos in words)
    (tmp_path / "de.conllu").write_text(f"{lines}\n" * 8)
    with pytest.raises(DataError, match="xpos") if expected is None else nullcontext():
        assert set(sparkdl.fit(tmp_path / "de.conllu", BERT, label=label, **QUIET).classes) == expected


@pytest.mark.parametrize(
    "columns",
    [
        {"balance": RNG.normal(size=60).round(2), "y": ["O", "O", "N"] * 20},
        {"E-mail": [f"a{i}@b.org" for i in range(60)], "member": ["O", "O", "N"] * 20, "y": ["a", "b"] * 30},
        {"note": ["long " * 40_000, *["short"] * 59], "y": ["a", "b"] * 30},
        {"name": [f"first last{i}" for i in range(60)], "y": ["A A", "A G", "G G"] * 20},
    ],
    ids=["yes and no", "a name like a tag", "a long field", "genotypes"],
)
def test_a_table_with_blank_lines_stays_a_table(columns, tmp_path):
    lines = pd.DataFrame(columns).to_csv(index=False).splitlines(keepends=True)
    (tmp_path / "rows.csv").write_text("".join(line + "\n" * (i % 10 == 9) for i, line in enumerate(lines)))
    model = sparkdl.fit(tmp_path / "rows.csv", label="y", effort="fast", **QUIET)
    assert (set(model.classes), model.data.train_rows + model.data.valid_rows) == (set(columns["y"]), 60)


def test_a_column_of_whole_sentences_numbers_none():
    assert (
        find_sentence_column(pa.table({"sentence": ["my card fee"] * 3, "word": ["my", "card", "fee"]}), "word") is None
    )


def test_the_pairs_of_spacy_are_rows(tmp_path):
    pairs = [[text, {"entities": row}] for text, row in zip(TEXTS, find_entities(lambda *entity: entity), strict=True)]
    (tmp_path / "train.json").write_text(json.dumps(pairs))
    assert count_tags(sparkdl.fit(tmp_path / "train.json", BERT, label="entities", **QUIET)) == {*NAMES}


def test_a_line_with_other_fields_is_reported(tmp_path):
    path = write("CoNLL", tmp_path)
    with open(path, "a") as file:
        file.write("alone\n")
    with pytest.raises(DataError, match=rf"line {len(WORD_ROWS) + len(ROWS)}: .* got 1: 'alone'"):
        sparkdl.fit(path, BERT, label="tags", **QUIET)
    files = open_file_dataset(DataFiles(path, options={"mode": "DROPMALFORMED"}))
    assert pa.Table.from_batches(files.batches())["words"].to_pylist() == WORDS


def test_entities_become_iob_tags_and_the_longest_one_wins():
    words, tags = read_tagged_words("In New York, 東京.", [[7, 11, "A"], [3, 11, "B"], [13, 15, "C"]])
    assert words == ["In", "New", "York", ",", "東", "京", "."]
    assert tags == ["O", "B-B", "I-B", "O", "B-C", "I-C", "O"]


@pytest.mark.parametrize("entity", [[3, 40, "A"], [5, 5, "A"], {"start": 0, "end": 2, "label": "A", "text": "York"}])
def test_offsets_that_miss_their_text_are_refused(entity):
    with pytest.raises(DataError, match="does not fit the text"):
        read_tagged_words("In New York", [entity])


def test_extractive_question_answering_is_refused_by_name(tmp_path):
    article = {"paragraphs": [{"context": "my card", "qas": [{"answers": [{"text": "my", "answer_start": 0}]}]}]}
    (tmp_path / "squad.json").write_text(json.dumps({"data": [article]}))
    with pytest.raises(DataError, match="Extractive question answering"):
        sparkdl.fit(tmp_path / "squad.json", BERT, label="answers", **QUIET)
    rows = pd.DataFrame({"context": TEXTS, "answers": [{"text": ["my"], "answer_start": [0]}] * len(TEXTS)})
    with pytest.raises(DataError, match="Extractive question answering"):
        sparkdl.fit(rows, BERT, label="answers", **QUIET)
