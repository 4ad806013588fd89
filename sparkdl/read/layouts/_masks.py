"""Detection of segmentation masks among a folder's images, by path and then by pairing or by pixel values."""

from __future__ import annotations

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress

import numpy as np

from sparkdl._base.images import open_mask
from sparkdl.read.layouts.contents import get_stem
from sparkdl.read.layouts.words import NOT_A_CLASS, SPLIT_WORD, is_jpeg, list_mask_names, remove_roles

SAMPLE_FILES = 5
MAX_LEVELS = 16  # of a mask
MIN_CONTRAST = 4  # levels of a photo per level of a mask; among line drawings, few levels prove nothing
COVERAGE = 0.95  # of the pixels; the rest may be edges that compression or antialiasing has blurred
EVERYDAY_WORD = re.compile("label(?!id)|target|annotation")  # which may also name a class


def find_masks(paths: Sequence[str], read: Callable[[str], bytes]) -> tuple[set[str], set[str]]:
    """Return the segmentation masks among image paths, and the other images that resemble masks.

    Paths are grouped by their mask keywords, such as "mask" or "gt". A group holds masks if its files pair with photos
    by path. Barcodes and drawings also have far fewer distinct pixel values than photos, so that sign counts only if
    the files are named after single photos, or if the name cannot be a class, as "face_mask" can.
    """
    groups = defaultdict(list)
    for path in sorted(paths):
        groups[list_mask_names(path)].append(path)
    # The photos have such words too if all lie in "segmentation/" or in "label=cat/" and "label=dog/".
    fewest = min(map(len, groups), default=0)
    photos = [path for names in groups if len(names) == fewest for path in groups[names]]
    candidates = {names: groups[names] for names in groups if len(names) > fewest}
    if not candidates:
        return set(), set()
    folders = {remove_roles(posixpath.splitext(path)[0]): posixpath.dirname(path) for path in photos}
    stems = Counter(remove_roles(get_stem(path)) for path in photos)
    limit = min(MAX_LEVELS, _count_levels(photos, read) / MIN_CONTRAST)

    def has_photo(path: str) -> bool:
        # Numbered files also pair across classes such as face/ and face_mask/, so those pairs do not count.
        folder = folders.get(remove_roles(posixpath.splitext(path)[0]), "/")
        return folder == posixpath.dirname(path) or bool(NOT_A_CLASS.fullmatch(posixpath.basename(folder)))

    def are_named_as_masks(keywords: str, group: Sequence[str]) -> bool:
        is_alone = not SPLIT_WORD.sub("", remove_roles(keywords)).strip()
        twins = [stem for path in group if stems[stem := remove_roles(get_stem(path))] == 1]
        pairs = sum(is_alone or not stem.isdigit() for stem in twins)
        mirrored = sum(remove_roles(posixpath.splitext(path)[0]) in folders for path in group)
        may_be_class = EVERYDAY_WORD.search(keywords) or (not is_alone and keywords.endswith("mask/"))
        return 4 * max(pairs, mirrored) >= len(group) or not may_be_class

    masks: set[str] = set()
    look_alikes: set[str] = set()
    for names, group in candidates.items():
        # A photo may have further masks, such as 1_mask_1.png, that do not pair.
        if 4 * sum(has_photo(path) for path in group if not is_jpeg(path)) >= len(group):
            masks.update(group)
        elif _count_levels(group, read) <= limit:
            (masks if are_named_as_masks(" ".join(names), group) else look_alikes).update(group)
    return masks, look_alikes


def _count_levels(paths: Sequence[str], read: Callable[[str], bytes]) -> float:
    """Return the median number of values that cover `COVERAGE` of a sampled file's pixels, or inf if none opens."""
    levels = []
    for path in paths[:: 1 + len(paths) // (SAMPLE_FILES + 1)]:
        with suppress(OSError, ValueError):  # reading the rows reports it
            image, _ = open_mask(read(path))
            _, counts = np.unique(image.resize((64, 64), resample=0), return_counts=True)  # 0 is NEAREST
            levels.append(1 + np.count_nonzero(np.sort(counts)[::-1].cumsum() < COVERAGE * counts.sum()))
    return float(np.median(levels)) if levels else np.inf
