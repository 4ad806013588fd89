"""Keywords in folder and file names that indicate a split, images or masks."""

from __future__ import annotations

import re
from collections.abc import Collection

SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev"), "valid"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation", "holdout"), "test"),
    **dict.fromkeys(("pred", "predict", "prediction", "unlabeled", "unlabelled"), "unlabeled"),
}
MASK = (
    r"ma?sks?|labels?|labelids|targets?|annotations?|annot|anno?|gt(fine)?|ground.?truths?|trimaps?"
    r"|seg(mentation(s|class)?)?"
)
IMAGE = r"(jpeg)?images?|imgs?|leftimg8bit|photos?|pictures?|frames?|inputs?|originals?|rgb|sat"
# A word ends at any character but a letter. Splits are often joined to the next word, as in "trainannot".
START = r"(?:(?<![a-z])|(?<=train)|(?<=val)|(?<=valid)|(?<=test))"
MASK_WORD = re.compile(rf"{START}({MASK})(?![a-z])")
IMAGE_WORD = re.compile(rf"{START}({IMAGE})(?![a-z])")
SPLIT_WORD = re.compile(rf"(?<![a-z])({'|'.join(SPLITS)})(set|data|{MASK}|{IMAGE})?(?![a-z])")
# These make a class of a name with a word for masks.
WEARING = re.compile(
    r"(?<![a-z])(with(out)?|no[nt]?|(in)?correct(ly)?|wearing)(?![a-z])|(no|un|with|without|face)mask|masked"
)
NOT_A_CLASS = re.compile(
    r"(?i)(?!image$)((jpeg|train|val|test)[a-z]*[-_ ]?)?(images?|imgs?)[-_ ]?\d*|.*images.part.?\d+"
)


def find_split(path: str) -> str | None:
    """Return the split of the first split keyword in a path: "train", "valid", "test" or "unlabeled", or else None."""
    word = SPLIT_WORD.search(_separate_words(path))
    return SPLITS[word[1]] if word else None


def names_masks(path: str) -> bool:
    """Return whether a path has a mask keyword, as "train_labels" does. A class such as "with_mask" does not count."""
    return bool(MASK_WORD.search(_separate_words(path))) and not names_wearing(path)


def list_mask_names(path: str) -> tuple[str, ...]:
    """Return a path's folder names that contain a mask keyword, followed by the mask keywords in its file name."""
    *folders, name = _separate_words(path).split("/")
    named = [f"{folder}/" for folder in folders if MASK_WORD.search(folder)]
    return (*named, *(word[0] for word in MASK_WORD.finditer(name)))


def names_wearing(path: str) -> bool:
    """Return whether a path names a class of face-mask classification, such as "no_mask" or "with_mask"."""
    return bool(WEARING.search(_separate_words(path)))


def names_images(path: str) -> bool:
    """Return whether a path has an image keyword, such as "images" or "photos"."""
    return bool(IMAGE_WORD.search(_separate_words(path)))


def find_only_sibling(mask: str, others: Collection[str]) -> str | None:
    """Return the only sibling in `others` that can hold the images of the mask folder `mask`, or else None."""
    split = find_split(mask)
    fitting = [name for name in others if find_split(name) == split]
    if not fitting and split is None:
        fitting = list(others)
    return fitting[0] if len(fitting) == 1 and not names_wearing(fitting[0]) else None


def remove_roles(path: str) -> str:
    """Remove the image and mask keywords from a path, so that "train/images" and "masks/train" become equal."""
    words = IMAGE_WORD.sub("", MASK_WORD.sub("", _separate_words(path)))
    return " ".join(re.findall(r"[^\W_]+", words))


def is_jpeg(path: str) -> bool:
    """Return whether a path has a JPEG extension, which masks rarely have."""
    return path.lower().endswith((".jpg", ".jpeg"))


def _separate_words(path: str) -> str:
    return re.sub(r"(?<=[a-z])(?<!Segmentation)(?<!label)(?<!gt)(?<!left)(?=[A-Z])", " ", path).lower()
