"""Conversion of a folder listing to dataset rows: one per file, with its class or its mask."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.logs import inform
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError, SparkdlError
from sparkdl.read.io.image_files import list_file_columns, list_image_columns
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.read.layouts import matching
from sparkdl.read.layouts.contents import AUDIO, IMAGES, OWN_COLUMNS, TEXTS, is_litter
from sparkdl.read.layouts.matching import LABEL, MASK, Listing, Match
from sparkdl.read.layouts.words import find_only_sibling, names_masks, remove_roles
from sparkdl.storage.files import Files
from sparkdl.storage.location import Location

log = get_reader_logger(__name__)

FEATURES = {IMAGES: "image", AUDIO: "audio", TEXTS: "text"}
MAX_PARENTS = 3
SPLIT_FLAGS = {"train": "--data", "valid": "--valid", "test": "--test"}


class Examples(NamedTuple):
    """The dataset rows of a folder of images or documents, one per file.

    Attributes:
        root: The base of the relative paths: the requested folder, or an ancestor if the masks are outside it.
        labels: The class name or the mask path by file path. None for an unlabeled file.
        feature: Name of the image or text column.
        label: Name of the label column, or None without labels.
        labels_are_paths: Whether the labels are the paths of masks, and not the names of classes.
    """

    root: str
    labels: dict[str, str | None]
    feature: str
    label: str | None
    labels_are_paths: bool


def list_examples(
    listing: Listing, storage: Files | None, spec: DataSpec | None, info: DataInfo | None, expected: Collection[str]
) -> Examples | str:
    """Return a folder's dataset rows, or the path of the table file that lists its images and their labels.

    If the spec has a label or `expected` names any column, unlabeled files are skipped. Otherwise every file except
    the masks becomes a row.

    Raises:
        DataError: If the file type is unsupported, or labels are required and the folder has none or has splits.
    """
    labels = [*expected, *(spec.label_columns if spec else ())]
    wanted = _choose_label(spec, info, expected)
    try:
        match = matching.choose_layout(listing, wanted, reads_tables=bool(labels))
    except DataError:
        if labels or listing.contents not in FEATURES:
            raise
        match = None
    if match is None and wanted != LABEL and (nearby := find_masks_nearby(listing, storage)):
        listing, match = nearby
    if labels:
        if match is None or (match.strength < 0 and info is None and listing.masks):
            raise matching.explain_refusal(listing)
        if match.label is None and len(match.splits) == 1:
            return f"{listing.root}/{match.splits['train']}"
        _refuse_splits(listing, match)
    found = match.labels if match else {}
    has_masks = match is not None and match.label == MASK
    masks = set(found.values()) if has_masks else listing.masks
    if info and match and match.label == LABEL and (look_alikes := _review_look_alikes(listing, found, info)):
        masks = masks | look_alikes
        found = {path: name for path, name in found.items() if path not in masks}
    paths = [path for path in listing.examples if path in found or not (labels or path in masks)]
    if has_masks:
        start = len(matching.find_wrapper(listing.examples))
        paths = [path for path in paths if path in found or not names_masks(path[start:])]
    elif masks:
        advice = 'To predict them, pass label="mask". To classify them, pass a table of paths and labels'
        inform(log, "skipping %d segmentation mask(s) in %s, such as %s. %s", len(masks), listing, min(masks), advice)
    rows = {path: found.get(path) for path in paths}
    report_skipped(listing, match if labels else None, set(listing.paths) - rows.keys() - masks)
    feature, label = _name_columns(listing.contents, has_masks, spec, info)
    return Examples(listing.root, rows, feature, label if found else None, has_masks)


def _review_look_alikes(listing: Listing, labels: Mapping[str, str], info: DataInfo) -> set[str]:
    """Return the mask-like images to skip because their label is not a class of the trained model `info`."""
    classes = set(map(str, info.classes))
    has_classes = not classes.isdisjoint(labels.values())
    return {path for path in listing.masks_and_look_alikes[1] if has_classes and labels.get(path) not in classes}


def find_masks_nearby(listing: Listing, storage: Files | None) -> tuple[Listing, Match] | None:
    """Pair a folder's images with masks outside the folder, such as images/train with masks/train.

    Return a listing that is rooted at the common ancestor, and its match, or None if there are no such masks.
    """
    if storage is None or listing.contents != IMAGES:
        return None
    root = listing.root
    for _ in range(MAX_PARENTS):
        root, name = posixpath.split(root)
        masks: list[str] = []
        with suppress(OSError, SparkdlError):  # the parent may be closed to the user
            names = [each for each in storage.listdir(root) if each != name and not is_litter(each)]
            others = [name, *(each for each in names if "." not in each and not names_masks(each))]
            for sibling in filter(names_masks, names):
                if remove_roles(sibling) == remove_roles(name) or find_only_sibling(sibling, others) == name:
                    masks += [f"{sibling}/{path}" for path in list_files(storage, f"{root}/{sibling}")]
        own = [f"{listing.root[len(root) :].lstrip('/')}/{path}" for path in listing.paths]
        if masks and (match := matching.ImagesBesideMasks().match(replace(listing, root=root, paths=own + masks))):
            folders = set(map(posixpath.dirname, match.labels.values()))
            own += [path for path in masks if posixpath.dirname(path) in folders]
            return replace(listing, root=root, paths=own), match._replace(splits={})
    return None


def list_files(storage: Files, folder: str) -> list[str]:
    """Return the relative paths of all files below a folder, except for system and tool files."""
    return [path for path in _walk(storage, folder) if not is_litter(path)]


def _walk(storage: Files, folder: str) -> Sequence[str]:
    paths = Location(storage, folder).contents
    if "null" in paths:  # the recursive listing of Hadoop's ViewFs has no names
        below = {name: _walk(storage, f"{folder}/{name}") for name in storage.listdir(folder)}
        paths = sorted(posixpath.join(name, path).rstrip("/") for name in below for path in below[name] or [""])
    return paths


def can_train(listing: Listing, spec: DataSpec | None, info: DataInfo | None, expected: Collection[str]) -> bool:
    """Return whether a listing has a labeled folder layout that can supply the requested columns."""
    if listing.contents not in FEATURES:
        return False
    if not list_file_columns(spec, info) and not _list_columns(spec, info, expected) <= OWN_COLUMNS[listing.contents]:
        return matching.TableBesideImages().match(listing) is not None
    match = matching.choose_layout(listing, _choose_label(spec, info, expected))
    return match is not None and match.strength >= 0


def list_telling_columns(spec: DataSpec | None, info: DataInfo | None, expected: Collection[str]) -> set[str]:
    """Return the requested column names, which `detect_contents` uses to distinguish documents from tables.

    Return an empty set for a trained model with one feature and custom column names, because a folder of documents can
    supply a column of any name.
    """
    columns = _list_columns(spec, info, expected)
    may_rename = info is not None and len(info.spec.features) == 1
    return set() if may_rename and not columns <= OWN_COLUMNS[TEXTS] else columns


def _list_columns(spec: DataSpec | None, info: DataInfo | None, expected: Collection[str]) -> set[str]:
    known = spec if info is None else info.spec
    return {*expected, *(known.features if known else ()), *(spec.label_columns if spec else ())}


def _choose_label(spec: DataSpec | None, info: DataInfo | None, expected: Collection[str]) -> str | None:
    """Return `MASK` or `LABEL` if the model, the spec or the `expected` columns imply masks or classes, else None."""
    if info is not None:
        return MASK if info.spec.has_masks else LABEL
    if MASK in _list_columns(spec, None, expected) or (spec is not None and spec.has_masks):
        return MASK
    return LABEL if spec is not None or LABEL in expected else None


def report_skipped(listing: Listing, match: Match | None, paths: Iterable[str]) -> None:
    """Log a warning that summarizes the skipped files `paths`, if there are any."""
    if skipped := sorted(paths):
        kind = listing.contents
        if match is not None:
            kind += {LABEL: " in a class folder", MASK: " with a mask", None: " with labels"}[match.label]
        summary = matching.summarize_files(skipped)
        inform(log, "skipping %d file(s) in %s that are not %s: %s", len(skipped), listing, kind, summary)


def _refuse_splits(listing: Listing, match: Match) -> None:
    if match.splits:
        flags = " ".join(f"{SPLIT_FLAGS[split]} {listing}/{path}" for split, path in match.splits.items())
        raise DataError(
            f"{listing} must hold one set of rows; got the splits {', '.join(sorted(match.splits.values()))}. Pass "
            f"the path of one split, such as {listing}/{min(match.splits.values())}. The command line takes {flags}."
        )


def _name_columns(contents: str, has_masks: bool, spec: DataSpec | None, info: DataInfo | None) -> tuple[str, str]:
    """Return the feature and label column names: the defaults, or those of a trained model or a segmentation spec."""
    feature = FEATURES[contents]
    label = MASK if has_masks else LABEL
    known = spec if info is None else info.spec
    if known is None:
        return feature, label
    readers = list(known.features) if contents == TEXTS or known.has_masks else list_image_columns(spec, info)
    if len(readers) == 1 and (info is not None or known.has_masks):
        fits = isinstance(known.label, str) and known.has_masks == has_masks
        return readers[0], str(known.label) if fits else label
    if contents == IMAGES and spec is not None and feature in spec.features and feature not in readers:
        raise DataError(
            f"The data is a folder of images, so the column {feature!r} needs an encoding. In data.columns, give it "
            'the kind "image" and an encoder, or set data.image = "encoded" to train from scratch.'
        )
    return feature, label
