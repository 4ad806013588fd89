"""Folders of images, masks and documents, laid out as public data sets are."""

from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import fs

from sparkdl import DataSpec
from sparkdl.data import DataFiles, read_path
from sparkdl.errors import DataError
from sparkdl.read.io import files
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.layouts import named_files
from sparkdl.read.layouts.folders import describe_folder
from sparkdl.read.layouts.named_files import find_named_files
from tests.support.layouts import LAYOUTS, MASKED_CLASSES, expand, write_files, write_photos_and_masks, write_table


def read(path, **arguments):
    return pa.Table.from_batches(open_file_dataset(path, **arguments).batches()).to_pylist()


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_split_is_found_and_read(tmp_path, name):
    pattern, splits, expected = LAYOUTS[name]
    found = describe_folder(write_files(tmp_path / "data", pattern))
    paths = [found.train, found.valid, found.test]
    assert paths == [split and str(tmp_path / "data" / split) for split in splits]
    for path in filter(None, paths):
        rows = read(path, expected_columns=[found.label])
        assert list(rows[0]) == [*found.features, found.label]
        assert read(path)[0].keys() == rows[0].keys()
        if found.task == "classification":
            assert sorted(row["label"] for row in rows) == sorted(expected.split() * 3)
        else:
            assert len(rows) == 3
            assert all(row["mask"].endswith(expected.replace("#", str(k))) for k, row in enumerate(rows))
            assert all(Path(file).is_file() for row in rows for file in row.values())
    if found.test:
        with pytest.raises(DataError, match=f"--data {found.train} "):
            read(tmp_path / "data", expected_columns=[found.label])


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("{dog,rain}/#.mp4", "videos.*dog/0.mp4"),
        ("{train,test}/#.wav", "audio files without labels"),
        ("{a,b}/#.npy", "array files"),
        ("train/p#/{1,2}.dcm labels.csv", "medical scans"),
        ("{train,valid}/images/#.jpg {train,valid}/labels/#.txt data.yaml", "detection"),
        ("images/{train,val}/#.jpg labels/{train,val}/#.txt", "labels/train/0.txt"),
        ("JPEGImages/#.jpg Annotations/#.xml", "Annotations/0.xml"),
        ("{train,val}2017/#.jpg annotations/instances.json", "instances.json"),
        ("images/a#.png masks/b#.png", "same names"),
        ("scans/a#.png masks/m#.png", "masks/m2.png.*--label label"),
        ("CXR_png/#.png ManualMask/{left,right}Mask/#.png", "same names"),
        ("s#/{images/s#,masks/a,masks/b}.png", "same names"),
        ("{training,test}/{images/#,mask/#_mask,1st_manual/#_manual1}.png", "1st_manual also"),
        ("{train,test}/#.jpg", "without labels"),
        ("images/#.png {masks,labels}/#.png", "one mask"),
        ("{train_a,train_b,test}/{cat,dog}/#.png", "one train split"),
    ],
)
def test_other_folders_are_refused(tmp_path, pattern, message):
    path = write_files(tmp_path, pattern)
    with pytest.raises(DataError, match=message):
        describe_folder(path)
    with pytest.raises(DataError, match=message):
        read(path, expected_columns=["y"])


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("train/{a,b}/#.png test/#.png", "test/0.png"),
        ("{train,test}/{a,b}/#.png train/c/#.png", "test lacks 1 class(es) of the other splits: c"),
        ("{train,test}/{pos,neg}/#.txt train/unsup/#.txt", "unsup/0.txt"),
        ("{images,masks}/#.png images/alone.png", "images/alone.png"),
        ("{images,masks}/#.png masks/alone.png", "masks/alone.png"),
    ],
)
def test_nothing_is_lost_in_silence(tmp_path, caplog, pattern, message):
    found = describe_folder(write_files(tmp_path, pattern))
    read(found.train, expected_columns=[found.label])
    assert message in caplog.text


def test_deeper_folders_that_repeat_need_a_label(tmp_path):
    path = write_files(tmp_path / "parts", "{bolt,nut}/{good,bad}/#.png")
    with pytest.raises(DataError, match=r'bolt/bad and bolt/good.*label="label"'):
        describe_folder(path)
    assert describe_folder(path, label="label").label == "label"
    assert describe_folder(write_files(tmp_path / "days", "{bolt,nut}/day{1,2}/#.png")).label == "label"


def test_images_without_a_mask_are_scored(tmp_path):
    assert len(read(write_files(tmp_path, "{images,masks}/#.png images/new.png"))) == 4


@pytest.mark.parametrize("pattern", ["{mask,face}/#.png", "face/a#.png mask/b#.png"])
@pytest.mark.parametrize(
    "request_", [{"expected_columns": ["label"]}, {"spec": DataSpec("image", "label", image="encoded")}]
)
def test_the_column_label_means_classes(tmp_path, pattern, request_):
    assert [row["label"] for row in read(write_files(tmp_path, pattern), **request_)] == ["face"] * 3 + ["mask"] * 3


@pytest.mark.parametrize("pattern", ["p#.jpg p#_mask.jpg", "{img,mask}_#.jpg", "{mask,face}/#.png"])
def test_only_a_request_for_masks_takes_files_for_masks(tmp_path, pattern):
    path = write_files(tmp_path, pattern)
    assert len(read(path, spec=DataSpec("image", image="encoded"))) == 6
    assert len(read(path, spec=DataSpec("image", "mask", image="encoded"))) == 3


@pytest.mark.parametrize("splits", ["", "{train,test}/"])
@pytest.mark.parametrize("name", MASKED_CLASSES)
def test_masks_are_not_examples_of_a_class(tmp_path, caplog, name, splits):
    *patterns, classes = MASKED_CLASSES[name]
    photos, masks = (" ".join(splits + each for each in pattern.split()) for pattern in patterns)
    found = describe_folder(write_photos_and_masks(tmp_path, photos, masks), label="label")
    assert bool(found.test) == bool(splits)
    rows = read(found.train, expected_columns=["label"])
    assert sorted(row["label"] for row in rows) == sorted(classes.split() * 3)
    assert caplog.text.count("segmentation mask(s)") == 1
    assert "file(s)" not in caplog.text
    assert read(found.train, spec=DataSpec("image", image="encoded")) == rows


@pytest.mark.parametrize("name", ["busi", "radiography"])
def test_pairs_are_masks_whatever_their_pixels(tmp_path, name):
    path = write_files(tmp_path, " ".join(MASKED_CLASSES[name][:2]))
    assert len(read(path, expected_columns=["label"])) == 6


@pytest.mark.parametrize(
    ("photos", "masks", "label"),
    [
        ("image/#.png aug/image_{1,2}#.png", "label/#.png aug/mask_{3,4}#.png", "mask"),
        ("{benign,malignant}/#.png", "{benign,malignant}/#_mask.png", "mask"),
        ("{cat,dog,bus}/#.png", "cat/#_mask.png", "label"),
        ("{cat,dog}/#.png", "masks/#.png", "label"),
    ],
)
def test_masks_are_the_labels_or_are_left_out(tmp_path, photos, masks, label):
    assert describe_folder(write_photos_and_masks(tmp_path, photos, masks)).label == label
    rows = read(tmp_path, expected_columns=[label])
    assert {row["image"] for row in rows} == {str(tmp_path / name) for name in expand(photos.split()[0])}


@pytest.mark.parametrize("photos", ["image/#.png", "images/#.png", "scans/#.jpg"])
def test_one_class_beside_masks_is_refused(tmp_path, photos):
    with pytest.raises(DataError, match=r'label/0.png .*label="mask"'):
        read(write_photos_and_masks(tmp_path, photos, "label/#.png"), expected_columns=["label"])


def test_folders_of_one_photo_and_its_masks_are_not_classes(tmp_path):
    with pytest.raises(DataError, match="same names"):
        describe_folder(write_photos_and_masks(tmp_path, "s#/images/s#.png", "s#/masks/{a,b}.png"))


@pytest.mark.parametrize(
    ("photos", "drawings"),
    [
        ("{with_mask,without_mask,bare}/#.png", ""),
        ("face/face_#.png face_mask/face_mask_#.png hat/#.png", ""),
        ("{photo,label,box}/#.png", ""),
        ("{ann,bob,eve}/#.jpg", ""),
        ("", "{mask,cat,dog}/#.png"),
        ("{cat,dog}/#.png", "sketch/#.png"),
    ],
)
def test_classes_that_resemble_masks_are_kept(tmp_path, photos, drawings):
    assert describe_folder(write_photos_and_masks(tmp_path, photos, drawings)).label == "label"
    assert len(read(tmp_path, expected_columns=["label"])) == 9


def test_a_damaged_file_does_not_hide_masks(tmp_path):
    write_photos_and_masks(tmp_path, "{cat,dog}/#.png", "masks/#.png")
    for name in ("cat", "masks"):
        (tmp_path / name / "0.png").write_bytes(b"\x89PNG\r\n")
    assert {row["label"] for row in read(tmp_path, expected_columns=["label"])} == {"cat", "dog"}


@pytest.mark.parametrize("name", ["test", "new_photos"])
def test_other_images_do_not_get_the_training_masks(tmp_path, name):
    write_files(tmp_path, f"{{images,masks,{name}}}/#.png")
    spec = DataSpec("image", "mask", image="encoded", task="segmentation")
    assert len(read(tmp_path / "images", spec=spec)) == 3
    with pytest.raises(DataError, match="without labels"):
        read(tmp_path / name, spec=spec)


@pytest.mark.parametrize(
    ("text", "columns", "found"),
    [
        ("Hello,\nmy order # is late.\nThanks", [], "text"),
        ("Well, order # is late.\nThanks, Bob", [], "text"),
        ("Hi\nmy order # is late.", ["label"], "text"),
        ("Amount.\n1\n#\n", [], "Amount."),
        ("Town.\nRome\nOslo #\n", ["Town."], "Town."),
        ("x,label\n#,a\n", ["label"], "x"),
    ],
)
def test_documents_are_told_from_tables(tmp_path, text, columns, found):
    for file in Path(write_files(tmp_path, "{a,b}/#.txt")).rglob("*.txt"):
        file.write_text(text.replace("#", file.stem))
    assert open_file_dataset(tmp_path, expected_columns=columns).schema.names[0] == found


def test_one_document_is_scored(tmp_path):
    file = tmp_path / "a.txt"
    file.write_text("Big win\nThe text follows.")
    assert [row["text"] for row in read(file, spec=DataSpec("text"))] == ["Big win\nThe text follows."]
    file.write_text("text\none\ntwo")
    assert len(read(file, spec=DataSpec("text"))) == 2


def test_a_table_folder_at_a_url_gives_each_row_once(tmp_path, monkeypatch):
    for k in "01":
        (tmp_path / f"train.parquet/y={k}").mkdir(parents=True)
        write_table(tmp_path / f"train.parquet/y={k}/a.parquet", file=[f"/{k}.png"])
    monkeypatch.setattr(files, "arrow_filesystem", lambda _: (fs.LocalFileSystem(), f"{tmp_path}/train.parquet"))
    monkeypatch.setattr(files, "_find_table", lambda _: None)
    rows = read("s3://bucket/train.parquet", spec=DataSpec("file", "y", image="encoded"))
    assert rows == [{"file": "/0.png", "y": 0}, {"file": "/1.png", "y": 1}]


def test_columns_share_an_index_and_readers_see_new_files(tmp_path, monkeypatch):
    write_files(tmp_path, "images/#.png")
    table = write_table(tmp_path / "train.csv", id=[0, 1, 7], y=[0, 1, 0])
    assert not find_named_files(table, ["7", "8"])
    with monkeypatch.context() as patch:
        patch.delattr(named_files, "_index_by_name")
        assert find_named_files(table, ["0", "1"])
    write_files(tmp_path, "images/7.png")
    assert read(table, spec=DataSpec("id", "y", image="encoded"))[2]["id"].endswith("7.png")


@pytest.mark.parametrize("text", ["x;y\n#;2\n", "x\n#\n", "Report #\nx,y#\n1,2\n3,4\n", '{"x": #}\n'])
@pytest.mark.parametrize("file", ["{}/a.txt", "{}/000000_0", "day={}/a.txt"])
def test_folders_of_delimited_text_stay_tables(tmp_path, text, file):
    for k in "12":
        (tmp_path / file.format(k)).parent.mkdir()
        (tmp_path / file.format(k)).write_text(text.replace("#", k))
    assert describe_folder(str(tmp_path)) is None


def test_files_and_missing_paths_have_no_layout(tmp_path):
    write_files(tmp_path, "#.png")
    assert [describe_folder(str(path)) for path in (tmp_path / "0.png", tmp_path / "no", "shop.sales")] == [None] * 3


def test_encodings_of_documents(tmp_path):
    write_files(tmp_path, "{a,b}/#.txt")
    for k, encoding in enumerate(["utf-8", "utf-16", "utf-8-sig"]):
        (tmp_path / f"a/{k}.txt").write_text("un café noir", encoding)
    assert [row["text"] for row in read(tmp_path)[:3]] == ["un café noir"] * 3
    (tmp_path / "a/1.txt").write_text("чёрный кофе", "cp1251")
    with pytest.raises(DataError, match=r"a/1.txt: .*encoding"):
        read(tmp_path)
    assert read(DataFiles(tmp_path, options={"encoding": "cp1251"}))[1]["text"] == "чёрный кофе"


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize("names", [["00.png", "01.png", "02.png"], ["00", "01", "02"], [0, 1, 2]], ids=str)
def test_tables_name_the_files_in_their_own_folders(tmp_path, names, suffix):
    write_files(tmp_path, "{train,test}_images/0#.png")
    tables = [write_table(tmp_path / f"{split}.{suffix}", id=names, y=[0, 1, 0]) for split in ("train", "test")]
    write_table(tmp_path / "sample_submission.csv", id=names, y=[0, 0, 0])
    found = describe_folder(str(tmp_path))
    assert (found.train, found.test, found.label, found.features) == (*tables, None, ())
    for table in map(Path, tables):
        rows = read(table, spec=DataSpec("id", "y", image="encoded"))
        assert [row["id"] for row in rows] == [f"{tmp_path}/{table.stem}_images/0{k}.png" for k in range(3)]
    write_table(tmp_path / f"test.{suffix}", id=names)
    assert describe_folder(str(tmp_path)).test is None


def test_a_table_names_masks(tmp_path):
    write_files(tmp_path, "{images,masks}/#.png")
    table = write_table(tmp_path / "train.csv", photo=["0", "1", "2"], truth=["0", "1", "2"])
    row = read(table, spec=DataSpec("photo", "truth", image="encoded", task="segmentation"))[0]
    assert row == {"photo": f"{tmp_path}/images/0.png", "truth": f"{tmp_path}/masks/0.png"}


def test_metadata_tables_are_the_splits(tmp_path):
    for split in ("train", "test"):
        write_files(tmp_path / split, "#.png")
        write_table(tmp_path / split / "metadata.csv", file_name=["0.png", "1.png", "2.png"], y=[0, 1, 0])
    assert describe_folder(str(tmp_path)).test == f"{tmp_path}/test/metadata.csv"
    assert read(tmp_path / "test", spec=DataSpec("file_name", "y", image="encoded"))[1]["y"] == 1


def test_ties_are_errors(tmp_path):
    write_files(tmp_path, "{a,b}/#.png")
    table = write_table(tmp_path / "labels.csv", id=["0", "1", "2"], y=[0, 1, 0])
    with pytest.raises(DataError, match=r"a/0.png and b/0.png"):
        read(table, spec=DataSpec("id", "y", image="encoded"))
    write_table(tmp_path / "labels.csv", id=["a/0.png", "a/1.png", "b/0.png"], y=[0, 1, 0])
    with pytest.raises(DataError, match="one layout"):
        describe_folder(str(tmp_path))
    write_table(tmp_path / "labels.csv", id=["a/0.png", "a/1.png", "b/0.png"], y=[0, 0, 1])
    assert describe_folder(str(tmp_path)).label == "label"


def test_labels_and_distant_files_are_not_named_files(tmp_path):
    write_files(tmp_path, "images/#.png projects/{a,b}/x#.png")
    table = write_table(tmp_path / "train.csv", y=[0, 1, 0])
    assert find_named_files(table, ["0", "1", "2"])
    assert not find_named_files(table, ["0", "1", "2", "0", "1"])
    assert not find_named_files(table, ["x0", "x1", "x2"])
    assert next(read_path(table))["y"].to_pylist() == [0, 1, 0]


@pytest.mark.parametrize("sounds", ["shots", "train"])
def test_an_id_of_an_image_and_a_recording_means_the_image(tmp_path, sounds):
    write_files(tmp_path, f"shots/#.png {sounds}/#.wav")
    table = write_table(tmp_path / "train.csv", id=[0, 1, 2], y=[0, 1, 0])
    assert read(table, spec=DataSpec("id", "y", image="encoded"))[2]["id"].endswith("2.png")
    assert find_named_files(table, ["0.wav", "1.wav"]).resolve("1.wav").endswith(f"{sounds}/1.wav")
