"""Text is UTF-8, unless a byte-order mark or the option `encoding` says otherwise."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

import sparkdl
from sparkdl import DataSpec
from sparkdl.config.load import parse_file
from sparkdl.data import DataFiles, Text, read_path
from sparkdl.errors import DataError
from sparkdl.read.layouts.folders import describe_folder
from tests.support.commands import require_success, run_command

CITIES = {"cp1250": ("Łódź", "Gdańsk"), "cp1252": ("Köln", "Orléans"), "utf-16-le": ("Łódź", "Köln")}
FILES = {"a.csv": "city\n{}\n{}\n", "a.jsonl": '{{"city": "{}"}}\n{{"city": "{}"}}\n'}


def read(path, **options):
    return pa.Table.from_batches(read_path(DataFiles(path, options=options))).to_pydict()


def write_cities(path, cities, encoding):
    path.write_text("city,y\n" + "{},a\n{},b\n".format(*cities) * 20, encoding)
    return path


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", CITIES)
def test_other_encodings_are_refused_until_they_are_named(tmp_path, name, encoding):
    (tmp_path / name).write_text(FILES[name].format(*CITIES[encoding]), encoding)
    with pytest.raises(DataError, match=rf'{name}.*encoding = "cp1252".*options={{"encoding": "cp1252"}}'):
        read(tmp_path / name)
    assert read(tmp_path / name, encoding=encoding) == {"city": list(CITIES[encoding])}


@pytest.mark.parametrize("encoding", CITIES)
def test_documents_in_other_encodings_are_refused_until_they_are_named(tmp_path, encoding):
    texts = [f"We went to {city}." for city in CITIES[encoding]]
    for number, text in enumerate(texts):
        (tmp_path / f"{number}.txt").write_text(text, encoding)
    with pytest.raises(DataError, match=r'0\.txt: .*encoding = "cp1252"'):
        read(tmp_path)
    assert read(tmp_path, encoding=encoding)["text"] == texts


def test_a_byte_order_mark_decides_for_its_own_file(tmp_path):
    for encoding in ("cp1250", "utf-8-sig", "utf-16"):
        (tmp_path / f"{encoding}.csv").write_text("city\nŁódź\n", encoding)
    assert read(tmp_path, encoding="cp1250") == {"city": ["Łódź"] * 3}


@pytest.mark.parametrize("encoding", CITIES)
def test_a_model_keeps_the_encoding_of_its_training_files(tmp_path, encoding):
    path = write_cities(tmp_path / "a.csv", CITIES[encoding], encoding)
    standard = write_cities(tmp_path / "b.csv", CITIES[encoding], "utf-8")
    model = sparkdl.fit(DataFiles(path, options={"encoding": encoding}), "mlp", DataSpec(("city",), "y"), epochs=1)
    expected = model.predict(pa.table({"city": CITIES[encoding] * 20}))
    np.testing.assert_array_equal(model.predict(path), expected)
    np.testing.assert_array_equal(model.predict(standard), expected)


def test_a_model_keeps_the_encoding_of_its_documents(tmp_path):
    for i, city in enumerate(CITIES["cp1250"] * 6):
        (tmp_path / str(i % 2)).mkdir(exist_ok=True)
        (tmp_path / f"{i % 2}/{i}.txt").write_text(f"We went to {city} for {i} days.", "cp1250")
    files = DataFiles(tmp_path, options={"encoding": "cp1250"})
    model = sparkdl.fit(files, "mlp", DataSpec("text", "label", columns={"text": Text()}), epochs=1)
    np.testing.assert_array_equal(model.predict(tmp_path), model.predict(files))


def test_commands_show_the_option_for_a_model_that_stores_no_encoding(tmp_path):
    standard = write_cities(tmp_path / "a.csv", CITIES["cp1252"], "utf-8")
    path = write_cities(tmp_path / "b.csv", CITIES["cp1252"], "cp1252")
    sparkdl.fit(standard, "mlp", DataSpec(("city",), "y"), epochs=1).save(tmp_path / "model")
    assert "Western European text, pass --option encoding=cp1252." in str(
        run_command("evaluate", tmp_path / "model", path)
    )
    require_success("predict", tmp_path / "model", standard, tmp_path / "1.csv")
    require_success("predict", tmp_path / "model", path, tmp_path / "2.csv", "--option", "encoding=cp1252")
    assert (tmp_path / "1.csv").read_bytes() == (tmp_path / "2.csv").read_bytes()


def test_a_label_file_in_another_encoding_is_not_overlooked(tmp_path):
    for name in "01":
        Image.new("L", (2, 2)).save(tmp_path / f"{name}.png")
    (tmp_path / "labels.csv").write_text("file,label\n0.png,Łódź\n1.png,Gdańsk\n", "cp1250")
    table = describe_folder(str(tmp_path)).train
    with pytest.raises(DataError, match=r'labels\.csv, line 2: .*encoding = "cp1252"'):
        read(table)
    assert read(table, encoding="cp1250")["label"] == ["Łódź", "Gdańsk"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_configuration_may_have_a_byte_order_mark(tmp_path, encoding):
    (tmp_path / "a.toml").write_text('city = "Łódź"', encoding)
    assert parse_file(tmp_path / "a.toml") == {"city": "Łódź"}
