"""Description of a dataset folder's layout and splits, from which the API and the commands configure a fit."""

from __future__ import annotations

import posixpath
import re
from typing import Any, NamedTuple

from sparkdl._base.logs import inform, question
from sparkdl.errors import DataError
from sparkdl.read.io.files import list_local_folder
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.read.layouts.contents import IMAGES, is_table_folder
from sparkdl.read.layouts.examples import FEATURES, find_masks_nearby, report_skipped
from sparkdl.read.layouts.matching import (
    LABEL,
    MASK,
    Listing,
    Match,
    choose_layout,
    explain_refusal,
    find_mask_among_classes,
    find_merged_folders,
)
from sparkdl.read.layouts.named_files import TABLE_NAME
from sparkdl.read.layouts.words import find_split, is_jpeg
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import open_filesystem
from sparkdl.storage.location import Location

log = get_reader_logger(__name__)

TASKS = {LABEL: "classification", MASK: "segmentation", None: None}


class FolderContents(NamedTuple):
    """The layout of a folder of images or text files.

    Attributes:
        description: A one-line summary of the layout, for messages.
        train: Path of the training rows, which the readers open without options.
        valid: Path of the validation rows, if the folder has such a split with labels.
        test: Path of the test rows, if the folder has such a split with labels.
        label: The label column, or None if a table has the labels.
        task: "classification" or "segmentation", or None for a table.
        features: The feature columns. Empty for a table.
        has_images: Whether the files are images.
    """

    description: str
    train: str
    valid: str | None
    test: str | None
    label: str | None
    task: str | None
    features: tuple[str, ...]
    has_images: bool


def describe_folder(path: str, spark: Any = None, *, label: object = None) -> FolderContents | None:
    """Detect the layout of a dataset folder, and warn about files that belong to none of its splits.

    Args:
        path: Path or URL.
        spark: A Spark session, to list the folder through its file systems.
        label: The label that the user has named, if any. "label" rules out masks, and "mask" rules out classes.

    Returns:
        The layout, or None for a file, a folder of table files, a table, a catalog name or a missing path.

    Raises:
        DataError: If the folder has an unsupported file type, no labels, or an ambiguous layout.
    """
    listing, storage = _list(path, spark)
    if listing is None:
        return None
    match = choose_layout(listing, str(label) if label in (LABEL, MASK) else None)
    if match is None or match.strength < 0:
        if (nearby := find_masks_nearby(listing, storage)) is None:
            raise explain_refusal(listing)
        match = nearby[1]
    paths = {"train": path}
    description = match.description
    if match.splits:
        paths = {split: f"{path.rstrip('/')}/{name}" for split, name in match.splits.items()}
        *others, last = match.splits.values()
        description += f", in the splits {', '.join(others)} and {last}" if others else f", in {last}"
        _report_unused(listing, match)
    if "train" not in paths:
        raise DataError(f"{listing} must have a training split; got {description}. Pass the path of one split.")
    if match.label == LABEL and (doubt := _doubt_classes(match)):
        if label is None:
            raise DataError(
                f'{listing} needs a label, because it has {doubt}. For its first subfolders, set label="label".'
            )
        question(log, "the first subfolders of %s are read as classes, although it has %s", listing, doubt)
    features = (FEATURES[listing.contents],) if match.label else ()
    splits = (paths["train"], paths.get("valid"), paths.get("test"))
    return FolderContents(description, *splits, match.label, TASKS[match.label], features, listing.contents == IMAGES)


def _doubt_classes(match: Match) -> str:
    """Describe any evidence that a dataset's class folders hold masks or subclasses. Return "" if there is none."""
    photos = {posixpath.splitext(path)[0] for path in match.labels if is_jpeg(path)}
    twins = [path for path in match.labels if not is_jpeg(path) and posixpath.splitext(path)[0] in photos]
    if mask := min(twins) if 4 * len(twins) >= len(photos) > 0 else find_mask_among_classes(match):
        return (
            f'{mask}, which may be a mask. To predict masks, set label="mask", and name each after its photo, as '
            "1_mask.png beside 1.jpg"
        )
    train = f"{match.splits['train']}/" if "train" in match.splits else ""
    deeper = find_merged_folders(match._replace(labels={k: v for k, v in match.labels.items() if k.startswith(train)}))
    names = set(map(posixpath.basename, deeper))
    if len(deeper) >= 2 * len(names) > 2 and not any(re.search(r"\d", name) or find_split(name) for name in names):
        return f"deeper folders such as {' and '.join(deeper[:2])}. If those are the classes, move them up"
    return ""


def _list(path: str, spark: Any) -> tuple[Listing | None, Files | None]:
    if spark is None:
        storage = open_filesystem(path)
        return None if is_table_folder(Location(storage, path)) else list_local_folder(path), storage
    from sparkdl.read.spark.image_files import describe_path

    return describe_path(spark, path)


def _report_unused(listing: Listing, match: Match) -> None:
    """Warn about tables and files outside the matched splits, and about classes that a split lacks."""
    if match.label is None:
        for table in sorted(set(filter(TABLE_NAME.fullmatch, listing.paths)) - set(match.splits.values())):
            inform(
                log,
                "%s/%s is not used, because it lacks the names of images, the labels or a split's name",
                listing,
                table,
            )
        return
    prefixes = tuple(f"{name}/" for name in match.splits.values())
    masks = {mask for path, mask in match.labels.items() if path.startswith(prefixes)}
    report_skipped(listing, match, (path for path in set(listing.paths) - masks if not path.startswith(prefixes)))
    for prefix in prefixes if match.label == LABEL else ():
        present = {label for path, label in match.labels.items() if path.startswith(prefix)}
        if lacking := sorted(set(match.labels.values()) - present):
            split = f"{listing}/{prefix[:-1]}"
            inform(log, "%s lacks %d class(es) of the other splits: %s", split, len(lacking), ", ".join(lacking[:5]))
