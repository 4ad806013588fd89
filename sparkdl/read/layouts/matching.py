"""Folder layouts. Each layout's `match` tests a listing, and assigns labels and splits to its files."""

from __future__ import annotations

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from sparkdl._base.credentials import redact
from sparkdl.columns.vision.values import load_image_value
from sparkdl.errors import DataError
from sparkdl.read.layouts._masks import find_masks
from sparkdl.read.layouts.contents import FILE_NAMES, IMAGES, MEDIA, TEXTS, get_stem
from sparkdl.read.layouts.named_files import TABLE_NAME, find_named_files
from sparkdl.read.layouts.words import (
    NOT_A_CLASS,
    SPLITS,
    find_only_sibling,
    find_split,
    is_jpeg,
    names_images,
    names_masks,
    names_wearing,
    remove_roles,
)

LABEL = "label"
MASK = "mask"
USED_SPLITS = ("train", "valid", "test")
NO_CLASS = "unsup"  # the unlabeled documents of aclImdb
MAX_TABLES = 16
ADVICE = (
    "A folder can hold tables, one subfolder per class of images, audio or text files, images beside masks with the "
    "same names or a suffix such as _mask or _gt, or images or audio beside a table that has a header row and columns "
    "for their names and labels, each also in splits such as train and test. Convert other data to a table of "
    "numbers, arrays or image paths."
)


@dataclass(frozen=True)
class Listing:
    """The files in a folder.

    Attributes:
        root: Path or URL of the folder.
        paths: The relative paths of the files, except for system and tool files.
        contents: The dominant file type, as a key of `FILE_NAMES`.
        sample_table: Returns the first values of each column of a table file, as strings.
        read_image: Returns the content of the image file at a path or URL.
    """

    root: str
    paths: Sequence[str]
    contents: str
    sample_table: Callable[[str], dict[str, list[str]]]
    read_image: Callable[[str], bytes] = load_image_value

    @cached_property
    def examples(self) -> list[str]:
        """The paths of the files that have the dominant file type, `contents`."""
        return list(filter(FILE_NAMES[self.contents].fullmatch, self.paths))

    @property
    def masks(self) -> set[str]:
        """The paths of the segmentation masks, which must not become examples of a class."""
        return self.masks_and_look_alikes[0]

    @cached_property
    def masks_and_look_alikes(self) -> tuple[set[str], set[str]]:
        """The paths of the masks, and those of the images that only resemble masks."""
        images = self.examples if self.contents == IMAGES else []
        return find_masks(images, lambda path: self.read_image(f"{self.root}/{path}"))

    def __str__(self) -> str:
        return str(redact(self.root))


class Match(NamedTuple):
    """The result of matching a folder layout against a listing.

    Attributes:
        description: The name of the layout, for messages.
        strength: The priority of the match; the highest wins. A negative value means too few classes to train on.
        label: LABEL or MASK, or None if a table has the labels.
        labels: The class name or the mask path of each labeled file, by its path.
        splits: The relative path of each split. Empty if the whole folder is the data.
    """

    description: str
    strength: int
    label: str | None
    labels: Mapping[str, str]
    splits: Mapping[str, str]


class ClassFolders:
    """The layout with one subfolder of images or text files per class, possibly inside split or wrapper folders."""

    def match(self, listing: Listing) -> Match | None:
        labels = self._label(listing.examples, "")
        folders = {_cut_after(path, name) for path, name in labels.items()}
        splits = {}
        is_nested = any(posixpath.dirname(path) not in folders for path in labels)
        if self._are_splits(set(labels.values()), is_nested):
            by_folder = {each: self._label(listing.examples, f"{each}/") for each in sorted(folders)}
            trained = {
                name for each in folders if _find_own_split(each) == "train" for name in by_folder[each].values()
            }
            usable = [each for each in by_folder if not trained.isdisjoint(by_folder[each].values())]
            splits = _choose_splits(listing, {each: _find_own_split(each) for each in usable})
            labels = {path: name for each in splits.values() for path, name in by_folder[each].items()}
        classes = set(labels.values())
        plain = {name for name in classes if not NOT_A_CLASS.fullmatch(name)}
        if not classes or (len(plain) < 2 and (splits or plain != classes)):
            return None
        return Match(f"class folders of {listing.contents}", 1 if len(classes) > 1 else -1, LABEL, labels, splits)

    def _label(self, paths: Sequence[str], prefix: str) -> dict[str, str]:
        """Map each file below `prefix` to its class folder's name, skipping a folder that only wraps all classes."""
        below = {path: path[len(prefix) :].split("/") for path in paths if path.startswith(prefix)}
        names = {path: parts[0] for path, parts in below.items() if len(parts) > 1 and parts[0] != NO_CLASS}
        if len(set(names.values())) == 1 and 2 * sum(len(below[path]) > 2 for path in names) > len(names):
            return self._label(paths, f"{prefix}{min(names.values())}/")
        return {path: name.removeprefix(f"{LABEL}=") for path, name in names.items()}

    def _are_splits(self, names: Collection[str], is_nested: bool) -> bool:
        """Return whether the folder names are splits, and not classes such as "bullet_train" and "test_tube"."""
        splits = list(filter(None, map(find_split, names)))
        exact = {SPLITS[name.lower()] for name in names if name.lower() in SPLITS}
        if len(set(splits)) > 1:
            surplus = 2 * len(splits) - len(names)
            return surplus > 0 or (len(exact) > 1 and (is_nested or surplus == 0))
        return len(splits) == len(names) > 1 and bool(exact)


class ImagesBesideMasks:
    """The segmentation layout: each image has a mask of the same name in a mask folder, or with a suffix like _mask."""

    def match(self, listing: Listing) -> Match | None:
        if listing.contents != IMAGES:
            return None
        wrapper = find_wrapper(listing.examples)
        folders = defaultdict(list)
        for path in listing.examples:
            folders[posixpath.dirname(path[len(wrapper) :])].append(path)
        labels = self._pair_folders(listing, folders) or self._pair_within_folders(folders)
        if not labels:
            return None
        names = {posixpath.dirname(path) for path in labels}
        found = {_cut_after_split(name, wrapper): find_split(name[len(wrapper) :]) for name in sorted(names)}
        splits = _choose_splits(listing, found) if len(set(found.values()) - {None}) > 1 else {}
        description = f"images beside masks ({' with '.join(min(labels.items()))})"
        return Match(description, self._weigh(listing, folders, labels), MASK, labels, splits)

    def _weigh(self, listing: Listing, folders: Mapping[str, list[str]], labels: Mapping[str, str]) -> int:
        """Return the priority of this layout's match: 2, or 0 if the image folders may be class folders instead."""
        paired = {name for name, paths in folders.items() if not labels.keys().isdisjoint(paths)}
        others = [name for name in folders.keys() - paired if not (names_masks(name) or find_split(name))]
        has_most = sum(len(folders[name]) for name in paired) > sum(len(folders[name]) for name in others)
        # A folder such as image/ or photos/ may be a class, but not if its files have masks.
        is_confirmed = not has_most and all(map(names_images, paired)) and listing.masks.issuperset(labels.values())
        return 2 if has_most or is_confirmed or any(map(NOT_A_CLASS.search, paired)) else 0

    def _pair_folders(self, listing: Listing, folders: Mapping[str, list[str]]) -> dict[str, str]:
        masks = list(filter(names_masks, folders))
        images = defaultdict(list)
        for name in sorted(folders.keys() - masks):
            images[remove_roles(name)].append(name)
        twins = [(image, mask) for mask in masks for image in images.get(remove_roles(mask), ())]
        twins = twins or list(self._find_only_siblings(folders.keys() - masks, masks))
        labels: dict[str, str] = {}
        for image, mask in twins:
            pairs = self._pair(folders[image], folders[mask])
            # JPEG files beside a folder of any other name are a class, as in face/ and face_mask/.
            is_class = is_jpeg(folders[mask][0]) and not (names_images(image) or find_split(image))
            if is_class or 2 * len(pairs) <= min(len(folders[image]), len(folders[mask])):
                continue
            if twice := min(pairs.keys() & labels.keys(), default=None):
                raise DataError(
                    f"An image in {listing} must have one mask; got {labels[twice]} and {pairs[twice]}. Move one of "
                    "the folders away, or pass a table with the paths of the images and the masks."
                )
            labels |= pairs
        return labels

    def _find_only_siblings(self, others: Collection[str], masks: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield (image folder, mask folder) for each mask folder that has only one candidate sibling, of any name."""
        children = defaultdict(list)
        for parent, name in map(posixpath.split, filter(None, others)):
            children[parent].append(name)
        for parent, name in map(posixpath.split, masks):
            if names_masks(name) and (sibling := find_only_sibling(name, children[parent])):
                yield posixpath.join(parent, sibling), posixpath.join(parent, name)

    def _pair_within_folders(self, folders: Mapping[str, list[str]]) -> dict[str, str]:
        labels: dict[str, str] = {}
        for paths in folders.values():
            masks = {path for path in paths if names_masks(get_stem(path)) or get_stem(path).endswith("_L")}
            pairs = self._pair([path for path in paths if path not in masks], sorted(masks)) if masks else {}
            if 4 * len(pairs) >= len(paths):
                labels |= pairs
        return labels

    def _pair(self, images: Sequence[str], masks: Sequence[str]) -> dict[str, str]:
        """Map each image path to the mask with the same file stem.

        Without an exact match, image and mask keywords and the suffixes _L and _P are ignored.
        """
        exact = {get_stem(path): path for path in masks}
        loose = {remove_roles(re.sub("_[LP]$", "", stem)): path for stem, path in exact.items()}
        pairs = {path: exact.get(get_stem(path)) or loose.get(remove_roles(get_stem(path))) for path in images}
        return {path: mask for path, mask in pairs.items() if mask}


class TableBesideImages:
    """The layout with one table file per split, in which a column names the image files."""

    def match(self, listing: Listing) -> Match | None:
        tables = [path for path in listing.paths if TABLE_NAME.fullmatch(path) and "submission" not in path.lower()]
        if listing.contents not in MEDIA or not 0 < len(tables) <= MAX_TABLES:
            return None
        samples = {path: listing.sample_table(f"{listing.root}/{path}") for path in tables}
        files = {path: self._list_files(f"{listing.root}/{path}", sample) for path, sample in samples.items()}
        wrapper = find_wrapper(listing.paths)
        found = {path: find_split(get_stem(path)) or find_split(path[len(wrapper) :]) for path in tables if files[path]}
        if "train" not in found.values():
            found = {path: split or "train" for path, split in found.items()}
        train = _choose_splits(listing, {path: split for path, split in found.items() if split == "train"}).get("train")
        if train is None or len(samples[train]) < 2:
            return None
        # The test table of a competition lacks the label.
        labeled = {path: split for path, split in found.items() if samples[path].keys() >= samples[train].keys()}
        strength = self._weigh(train[len(wrapper) :], samples[train], files[train])
        return Match(f"a table that names {listing.contents}", strength, None, {}, _choose_splits(listing, labeled))

    def _list_files(self, table: str, sample: Mapping[str, list[str]]) -> list[list[str]]:
        """Return the relative paths of the sampled images, as one list for each column that names image files."""
        found = [(find_named_files(table, names), names) for names in sample.values()]
        return [[(files.paths or {}).get(name, name) for name in names] for files, names in found if files]

    def _weigh(self, table: str, sample: Mapping[str, list[str]], files: Sequence[list[str]]) -> int:
        """Return the priority of the table's match. For comparison, a match of class folders has the priority 1.

        The first rule that applies decides: 3 if the table names masks, 0 if a column only repeats the images' folder
        names, 1 if the table's path contains "train" or "label", and otherwise 0.
        """
        if len(files) > 1 and any(names_masks(paths[0]) for paths in files):
            return 3
        folders = list(map(posixpath.dirname, files[0]))
        for values in sample.values():
            if len(set(zip(folders, values, strict=False))) == len(set(folders)) == len(set(values)):
                return 0
        return int(bool(re.search("(?i)train|label", table)))


def choose_layout(listing: Listing, label: str | None = None, *, reads_tables: bool = True) -> Match | None:
    """Match the folder layouts against a listing.

    Args:
        listing: The folder's files.
        label: `LABEL` rules out the segmentation layout, and `MASK` rules out class folders.
        reads_tables: Whether to try the layout with a table of image names.

    Returns:
        The strongest match, or None. A match of class folders excludes any masks in those folders.

    Raises:
        DataError: If the file type is unsupported, the layout is ambiguous, or masks cannot be paired with images.
    """
    if listing.contents not in (*MEDIA, TEXTS):
        raise explain_refusal(listing)
    layouts: list[ImagesBesideMasks | ClassFolders | TableBesideImages] = []
    if label != LABEL:
        layouts.append(ImagesBesideMasks())
    if label != MASK:
        layouts.append(ClassFolders())
    if reads_tables:
        layouts.append(TableBesideImages())
    matches = sorted(filter(None, (layout.match(listing) for layout in layouts)), key=lambda match: -match.strength)
    if len(matches) > 1 and matches[0].strength == matches[1].strength:
        raise DataError(
            f"{listing} must have one layout; got {matches[0].description} and {matches[1].description}. Pass "
            f"{listing}/{matches[1].splits['train']} for the labels in that table, or else move it away."
        )
    if matches and label is None and (mask := find_mask_among_classes(matches[0])):
        raise DataError(
            f"The masks in {listing}, such as {mask}, must lie in one folder beside the images and have the same "
            f"names; found {summarize_files(listing.paths)}. Rename them, or pass a table with the paths of each image "
            'and its one mask. If the folders are classes, pass label="label" or --label label.'
        )
    if matches and label is None and (rival := _find_rival_of_masks(listing, matches[0])):
        raise DataError(
            f"{listing} must have one folder of masks; got {matches[0].description}, but {rival} also has one file per "
            'image. To use these masks, pass label="mask" or --label mask. To use the other folder, put its files in '
            "their place, under the names of the images."
        )
    if (matches[0].label if matches else label) == LABEL and listing.masks:
        photos = [path for path in listing.examples if path not in listing.masks]
        return ClassFolders().match(replace(listing, paths=photos))
    return matches[0] if matches else None


def _find_rival_of_masks(listing: Listing, match: Match) -> str | None:
    """Return an unused folder that could hold the masks instead of the matched folder, or None.

    Such a folder is a sibling of an image folder and has one lossless file per image.
    """
    if match.label != MASK:
        return None
    masks = Counter(map(posixpath.dirname, match.labels.values()))
    used = {*masks, *map(posixpath.dirname, match.labels)}
    sizes = Counter(posixpath.dirname(path) for path in listing.examples if not is_jpeg(path))
    images = Counter(map(posixpath.dirname, listing.examples))
    expected = {(posixpath.dirname(name), images[name]) for name in used - masks.keys()}
    rivals = [name for name in sizes.keys() - used if (posixpath.dirname(name), sizes[name]) in expected]
    return min((name for name in rivals if name and not _find_own_split(name)), default=None)


def find_mask_among_classes(match: Match) -> str | None:
    """Return a probable mask in a match of class folders, which suggests segmentation data, or else None.

    Such a mask is a lossless image in a folder with a mask keyword. At most one class may be without such images.
    """
    classes = set(match.labels.values())
    if match.label != LABEL or len(classes) < 2 or any(map(names_wearing, classes)):
        return None
    masks = {}
    for folder, path in {posixpath.dirname(path): path for path in match.labels}.items():
        name = match.labels[path]
        below = f"/{folder}/".partition(f"/{name}/")[2]
        if FILE_NAMES[IMAGES].fullmatch(path) and not is_jpeg(path) and names_masks(f"{name}/{below}"):
            masks[name] = path
    others = [name for name in classes - masks.keys() if not find_split(name)]
    return min(masks.values(), default=None) if len(others) < 2 else None


def explain_refusal(listing: Listing) -> DataError:
    """Build the error for a folder that matches no layout, with a summary of its files and the supported layouts."""
    problem = "without labels" if listing.contents in (*MEDIA, TEXTS) else "that sparkdl does not read"
    advice = f"{ADVICE} Object detection is not supported." if listing.contents == IMAGES else ADVICE
    if listing.masks:
        advice = f'Masks such as {min(listing.masks)} are not a class. To predict them, pass label="mask". {advice}'
    return DataError(f"{listing} has {listing.contents} {problem}; found {summarize_files(listing.paths)}. {advice}")


def summarize_files(paths: Iterable[str], shown: int = 6) -> str:
    """Summarize paths by top-level folder and extension, as in "20 files such as images/a.png, notes.txt"."""
    groups = defaultdict(list)
    for path in paths:
        extension = posixpath.splitext(path)[1].lower()
        groups[path[: path.find("/") + 1], extension].append(path)
    largest_first = sorted(groups.values(), key=len, reverse=True)
    parts = [each[0] if len(each) == 1 else f"{len(each)} files such as {each[0]}" for each in largest_first]
    return ", ".join(parts[:shown]) + (", ..." if len(parts) > shown else "")


def find_merged_folders(match: Match) -> list[str]:
    """Return the nested folders that are merged into one class because they are below the same class folder."""
    folders = {posixpath.dirname(path): name for path, name in match.labels.items() if match.label == LABEL}
    counts = Counter(folders.values())
    return sorted(folder for folder, name in folders.items() if counts[name] > 1)


def _choose_splits(listing: Listing, found: Mapping[str, str | None]) -> dict[str, str]:
    """Choose one path per split from `found`, the split of each path. A plain name like "train" beats "train_extra"."""
    splits = {}
    for split in USED_SPLITS:
        paths = [path for path in found if found[path] == split]
        plain = [path for path in paths if get_stem(path).lower() in (*SPLITS, "labels")]
        best = [path for path in plain if get_stem(path).lower() == split] or plain or paths
        if len(best) > 1:
            raise DataError(
                f"{listing} must have one {split} split; got {', '.join(best)}. Pass the path of each split, as in "
                f"--data {listing}/{best[0]}."
            )
        if best:
            splits[split] = best[0]
    return splits


def find_wrapper(paths: Sequence[str]) -> str:
    """Return the common folder prefix of the paths, including its trailing slash."""
    common = posixpath.commonprefix(list(paths))
    return common[: common.rfind("/") + 1]


def _find_own_split(folder: str) -> str | None:
    return find_split(posixpath.basename(folder))


def _cut_after(path: str, name: str) -> str:
    """Return the prefix of `path` up to and including the first folder called `name`."""
    before, found, _ = f"/{path}".partition(f"/{name}/")
    return (before + found).strip("/")


def _cut_after_split(folder: str, wrapper: str) -> str:
    parts = folder[len(wrapper) :].split("/")
    depth = next((position for position, part in enumerate(parts) if find_split(part)), len(parts))
    return wrapper + "/".join(parts[: depth + 1])
