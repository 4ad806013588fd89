"""Detection of a folder's file type (tables, images, documents and others)."""

from __future__ import annotations

import csv
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from sparkdl._base.audio import AUDIO_NAME
from sparkdl.columns.vision.values import IMAGE_NAME, MEDIA_NAME
from sparkdl.read.io.decoding import find_encoding
from sparkdl.read.io.options import NEVER_DATA
from sparkdl.storage.location import Location
from sparkdl.storage.markers import is_hidden

IMAGES = "images"
AUDIO = "audio files"
TEXTS = "text files"
MEDIA = (IMAGES, AUDIO)
FILE_NAMES = {
    IMAGES: IMAGE_NAME,
    # The formats that cannot be decoded become invalid rows.
    AUDIO: re.compile(rf"{AUDIO_NAME.pattern}|.*\.(m4a|aac|wma)"),
    "MIDI files": re.compile(r"(?is).*\.midi?"),
    "videos": re.compile(r"(?is).*\.(mp4|avi|mov|mkv|webm|mpe?g|wmv|flv)"),
    "medical scans": re.compile(r"(?is).*\.(dcm|dicom|nii(\.gz)?|nrrd|mh[ad]|svs)"),
    "array files": re.compile(r"(?is).*\.(np[yz]|mat|h5|hdf5|pt|pkl|tfrec(ords?)?)"),
    "formatted documents": re.compile(r"(?is).*\.(pdf|docx?|rtf|html?|xml)"),
    # The files of Hadoop's writers and of partitions are always tables.
    TEXTS: re.compile(r"(?is)(?!.*=.*/)(.*/)?(?!part-)([^/.]+|[^/]+\.(txt|eml|md))"),
}
OWN_COLUMNS = {
    IMAGES: {"image", "label", "mask", "path"},
    AUDIO: {"audio", "label", "path"},
    TEXTS: {"text", "label", "path"},
}
WRITTEN_NAME = re.compile(r"part-\d{5}(?!.*\.(jpe?g|png)).*|\d{6}_\d+")  # by Spark and by Hive
HEAD_BYTES = 4096
TABLE_HEAD = b"PAR1"  # stands for the start of a file that is not opened
SAMPLE_FILES = 7


def detect_contents(
    paths: Sequence[str], read_head: Callable[[str], bytes], columns: Collection[str] = ()
) -> str | None:
    """Detect the file type of a folder, as a key of `FILE_NAMES`, or return None for table files.

    File names decide, except for text files. For those, `read_head` reads a sample, which is compared with the
    requested `columns` to tell documents from tables.
    """
    if all(path.endswith((".parquet", ".csv", ".json", ".jsonl", ".orc", ".avro", ".gz")) for path in paths):
        return "medical scans" if paths and paths[0].endswith(".nii.gz") else None
    for contents, pattern in FILE_NAMES.items():
        found = list(filter(pattern.fullmatch, paths))
        if contents in MEDIA and len(found) == len(paths):
            return contents
        is_scored_document = contents == TEXTS and list(columns) == ["text"] and paths[0].endswith(".txt")
        if len(found) < (1 if is_scored_document else 2):
            continue
        if contents == TEXTS:
            sample = found[len(found) // (2 * SAMPLE_FILES) :: 1 + len(found) // SAMPLE_FILES]
            is_prose = 2 * len(found) > len(paths) and not _are_tables(list(map(read_head, sample)), columns)
            return contents if is_prose else None
        # Each file may have annotations under its own name.
        stems = set(map(get_stem, found))
        if sum(get_stem(path) not in stems for path in paths) <= len(found) + 1:
            return contents
    return None


def is_table_folder(location: Location) -> bool:
    """Return whether a path's top-level entries rule out one file per example, so that no full listing is needed."""
    files = location.files
    folder = location.path
    try:
        if location.table or not files.exists(folder) or files.exists(f"{folder}/_SUCCESS"):
            return True
        names = [name for name in location.entries or () if not is_hidden(name)]
        while names and all("=" in name for name in names):
            folder = f"{folder}/{names[0]}"
            names = [name for name in files.listdir(folder) if not is_hidden(name)]
        if folder != location.path and any("." in name and not MEDIA_NAME.fullmatch(name) for name in names):
            return not any(map(MEDIA_NAME.fullmatch, names))
        return all(WRITTEN_NAME.fullmatch(name) for name in names)
    except OSError:  # reading the data reports it
        return True


def may_be_table(path: str) -> bool:
    """Return whether table readers would read the file at a relative path: it is neither hidden nor `NEVER_DATA`."""
    parts = path.split("/")
    return not any(map(is_hidden, parts)) and not re.fullmatch(NEVER_DATA, parts[-1])


def is_litter(path: str) -> bool:
    """Return whether a relative path is a system or tool file, such as .DS_Store or _SUCCESS.

    Unlike `may_be_table`, this rule keeps names that start with _, and Markdown files in subfolders.
    """
    *folders, name = path.split("/")
    if any(each in ("__MACOSX", "__pycache__", "_temporary") or is_hidden(each.lstrip("_")) for each in folders):
        return True
    name = name.removesuffix(".md") if folders else name
    return name.startswith(".") or re.fullmatch(rf"_SUCCESS|{NEVER_DATA}", name) is not None


def get_stem(path: str) -> str:
    """Return a file's name without its folder and extension."""
    return posixpath.splitext(path.rpartition("/")[2])[0]


def _are_tables(heads: Sequence[bytes], columns: Collection[str]) -> bool:
    """Return whether the text files starting with `heads` are tables, judging by `columns`, headers and separators."""
    unmarked = "utf-16-le" if heads[0][1:2] == b"\0" else "utf-8"  # only to see the lines
    texts = [head.decode(find_encoding(head) or unmarked, "ignore") for head in heads]
    encoded = [text for text in texts if re.search(r'^\s*(\[\s*)?\{\s*"|^PAR1|[\x00-\x07]', text)]
    if 2 * len(encoded) >= len(heads) or not OWN_COLUMNS[TEXTS].issuperset(columns):
        return True
    if columns and not any(name in text.lower() for name in columns for text in texts):
        return False
    lines = [[line for line in text.splitlines() if line.strip()] for text in texts]
    firsts = {"".join(each[:1]) for each in lines}
    has_rows = any(len(each) > 1 for each in lines) or len(heads[0]) == HEAD_BYTES
    may_be_header = not columns or not set(re.findall(r"\w+", min(firsts).lower())).isdisjoint(columns)
    if len(firsts) == 1 and has_rows and may_be_header and not re.search(r": |[.!?]$|^[^,]*,$", min(firsts)):
        return True
    return 2 * sum(map(_is_table, lines)) >= len(heads)


def _is_table(lines: Sequence[str]) -> bool:
    if len(lines) > 1 and all(re.fullmatch(r"[-+\d.,eE\s]+", line) for line in lines[1:]):
        return True
    lines = [re.sub(", |,$", " ", line) for line in lines]  # the commas of prose
    for separator in ",;\t|":
        widths = Counter(map(len, csv.reader(lines, delimiter=separator)))
        if any(width > 1 and count > max(1, 0.6 * widths.total()) for width, count in widths.items()):
            return True
    return False
