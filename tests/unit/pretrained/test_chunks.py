"""The windows of long texts: they cover the text, fit the model and end at sentences."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import tokenizers

import sparkdl
from sparkdl import pretrained
from sparkdl.errors import ConfigError, DataError
from sparkdl.pretrained.tokenizer import Tokenizer
from sparkdl.pretrained.windows import Windows
from tests.support.commands import require_success, run_command
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
FAMILY = "\U0001f468\u200d\U0001f469\u200d\U0001f467"
PARTS = ["my card ", "is wrong. ", "why?", "\n", "\n\n", " ", "東京\u3002", "e\u0301", FAMILY, "a" * 30, "[SEP]", "İ"]
STORY = "My card is bad. The fee is not good, the fee is wrong! Why? " * 6
DOCUMENTS = pd.DataFrame({"id": [7, 8, 9, 10], "body": [STORY, None, "", "why?"]}, index=list("abcd"))


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(BERT)


def split(model, text, **options):
    return model.chunk({"body": [text]}, "body", **options)["chunk"].tolist()


def record_tokenized_sizes(monkeypatch):
    sizes = []
    encode = Tokenizer.encode_whole

    def count(self, text, **options):
        sizes.append(len(text))
        return encode(self, text, **options)

    monkeypatch.setattr(Tokenizer, "encode_whole", count)
    return sizes


@pytest.mark.parametrize("overlap", [0, 3, 15])
@pytest.mark.parametrize("name", ["bert", "llama"])
def test_windows_cover_any_text_and_fit_the_model(name, overlap):
    rng = np.random.default_rng(0)
    texts = ["".join(rng.choice(PARTS, size)) for size in rng.integers(1, 60, 12)]
    if name == "bert":
        model = pretrained.load(BERT, prompt="the fee ")
        before, after = "the fee ", ""
    else:
        model = sparkdl.from_pretrained(GOLDEN / name, max_length=60)
        before, after = "<|system|>be kind<|user|>", "<|end|><|assistant|>"
    tokenizer = tokenizers.Tokenizer.from_file(str(GOLDEN / name / "tokenizer.json"))
    tokenizer.no_truncation()
    limit = 32 if name == "bert" else 60
    rows = model.chunk(pd.DataFrame({"body": texts}), "body", overlap=overlap, max_length=limit)
    for i, text in enumerate(texts):
        own = rows.loc[[i]]
        uncovered = list(text)
        for chunk, start, end in own.itertuples(index=False):
            assert text[start:end] == chunk
            assert len(tokenizer.encode(before + chunk + after, add_special_tokens=name == "bert")) <= limit
            uncovered[start:end] = " " * len(chunk)
        assert "".join(uncovered).isspace()
        assert (np.diff(own[["start", "end"]].to_numpy(int), axis=0) > 0).all()
    assert len(rows) > len(texts)


def test_windows_end_at_the_last_sentence_that_fits(model):
    first, second = "My card is bad. Why? ", "The fee is not\ngood, my card is wrong. "
    assert split(model, first + second + first, max_length=14) == [first, second, first]
    assert split(model, "my card is good. Dr. Fee is not bad", max_length=12)[0] == "my card is good. "
    assert split(model, "東京東\u3002京東京\u3002", max_length=8) == ["東京東\u3002", "京東京\u3002"]


def test_an_overlap_repeats_whole_sentences_or_else_words(model):
    text = "My card is bad. The fee. Why not? How good is the card."
    assert split(model, text, max_length=13, overlap=5) == [text[:34], "Why not? How good is the card."]
    assert split(model, "my card has not the fee", max_length=6, overlap=2) == ["my card has not ", "has not the fee"]


def test_a_character_keeps_its_combining_marks(model):
    chunks = split(model, "e\u0301" * 45, max_length=9)
    assert "".join(chunks) == "e\u0301" * 45
    assert {chunk[0] for chunk in chunks} == {"e"}


@pytest.mark.parametrize("unit", ["my card is bad. ", "a", ".", " ", "東"])
def test_the_tokenizer_reads_each_character_a_few_times(model, unit, monkeypatch):
    sizes = record_tokenized_sizes(monkeypatch)
    split(model, text := unit * (10_000 // len(unit)), overlap=4)
    assert sum(sizes) < 8 * len(text)
    assert max(sizes) <= 64 * 32


def test_ordinary_text_is_tokenized_about_once(model, monkeypatch):
    sizes = record_tokenized_sizes(monkeypatch)
    split(
        model, text := "the fee is not good and my card is bad and the fee is wrong and my card is not the fee. " * 50
    )
    assert sum(sizes) < 1.9 * len(text)


def test_a_tokenizer_that_merges_across_spaces_counts_the_whole_window():
    vocabulary = {token: i for i, token in enumerate(["a", "b", "c", " ", "ab", "b ", "b c"])}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [("a", "b"), ("b", " "), ("b ", "c")]))
    tokenizer = Tokenizer(backend.to_str(), 7, prompt="a")  # which splits the first "b c" into three tokens
    windows = Windows(tokenizer, tokenizer.count_tokens, 7, 100, 0).find(text := "b c " * 9)
    assert max(tokenizer.count_tokens(text[start:end]) for start, end in windows) <= 7


def test_a_column_of_the_whole_document_is_not_read_instead_of_the_windows(model):
    rows = model.chunk([{"text": STORY, "body": STORY}], "body")
    with pytest.raises(DataError, match="either 'text' or the windows"):
        model.predict(rows)
    rows = rows.drop(columns="text").assign(text="why? " + rows["chunk"])
    np.testing.assert_array_equal(model.predict(rows), model.predict(rows["text"].tolist()))


def test_every_row_stays_with_its_other_columns(model, tmp_path):
    rows = model.chunk(DOCUMENTS.assign(mixed=[1, "a", None, ()]), "body")
    assert list(rows) == ["id", "mixed", "chunk", "start", "end"]
    assert "".join(rows.loc["a", "chunk"]) == STORY
    DOCUMENTS.to_parquet(tmp_path / "in.parquet", index=False)
    table = model.chunk(tmp_path / "in.parquet", "BODY")
    assert table.to_pylist() == pa.Table.from_pandas(rows.drop(columns="mixed"), preserve_index=False).to_pylist()
    assert [tuple(row.values()) for row in table.to_pylist()[-3:]] == [
        (8, None, None, None),
        (9, "", 0, 0),
        (10, "why?", 0, 4),
    ]
    assert list(model.chunk(DOCUMENTS[:0], "body")) == table.column_names
    vectors = model.predict(rows.assign(title="a b c"))  # which reads the chunks
    np.testing.assert_allclose(vectors[0], pretrained.load(BERT).encode(rows["chunk"][:1])[0], atol=1e-5)


def test_names_that_are_taken_need_a_prefix(model):
    with pytest.raises(DataError, match=r"'End' already exists.*prefix"):
        model.chunk(DOCUMENTS.assign(End=1), "body")
    rows = model.chunk(DOCUMENTS.assign(end=1), "body", prefix="w_")
    assert list(rows) == ["id", "end", "w_chunk", "w_start", "w_end"]
    np.testing.assert_array_equal(model.predict(rows.assign(title="a b c")), model.predict(rows[["w_chunk"]]))
    with pytest.raises(DataError, match="either 'text' or the windows in 'w_chunk'"):
        model.predict(model.chunk(DOCUMENTS.assign(text="a"), "body", prefix="w_"))


def test_bad_arguments_are_refused(model):
    for options in ({"overlap": 30}, {"overlap": -1}, {"overlap": 0.2}, {"max_length": 33}, {"max_length": 2}):
        with pytest.raises(ConfigError, match=f"{next(iter(options))} must"):
            model.chunk(DOCUMENTS, "body", **options)
    for column, problem in {"id": "has type int64", "text": "not in the data"}.items():
        with pytest.raises(DataError, match=problem):
            model.chunk(DOCUMENTS, column)
    with pytest.raises(ConfigError, match="no tokenizer"):
        sparkdl.from_pretrained(GOLDEN / "resnet").chunk(DOCUMENTS, "body")


def test_the_command_scores_each_window(model, tmp_path):
    source, out = tmp_path / "in.parquet", tmp_path / "out.parquet"
    DOCUMENTS.assign(text="a title").to_parquet(source, index=False)
    require_success("predict", BERT, source, out, "--chunk", "body", "--overlap", 4)
    written = pd.read_parquet(out).drop(columns="text").dropna()
    expected = model.chunk(DOCUMENTS, "body", overlap=4).dropna()
    assert list(written) == [*expected, "prediction"]
    assert written[list(expected)].to_numpy().tolist() == expected.to_numpy().tolist()
    np.testing.assert_allclose(np.stack(written["prediction"]), model.predict(expected), atol=1e-5)
    assert (
        "would replace the texts" in run_command("predict", BERT, source, source, "--chunk", "body", "--overwrite").text
    )
