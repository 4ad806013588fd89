"""Folders in the layouts of public data sets."""

import re

import numpy as np
import pandas as pd

from tests.support.pictures import encode

ROOT = (".", None, None)
# Name -> the files, the paths of the three splits, and the classes or the end of each mask's path.
LAYOUTS = {
    "vehicles": ("{bus,train,_background}/#.png __MACOSX/bus/._#.png .cache/#.png", ROOT, "bus train _background"),
    "split words": ("{bullet_train,test_tube,cat,dog}/#.png", ROOT, "bullet_train test_tube cat dog"),
    "wrapped": ("archive/PetImages/{Cat,Dog}/#.jpg", ROOT, "Cat Dog"),
    "with_mask": ("{with_mask,without_mask}/#.png", ROOT, "with_mask without_mask"),
    "no_mask": ("{mask,no_mask}/#.png", ROOT, "mask no_mask"),
    "faces": ("{masks,faces}/#.jpg", ROOT, "masks faces"),
    "objects": ("{mask,picture_frame,cat,dog,bus}/#.png", ROOT, "mask picture_frame cat dog bus"),
    "scans": ("{photo,label,invoice}/#.jpg", ROOT, "photo label invoice"),
    "cars": ("{mustang,mustang_gt,camaro}/#.png", ROOT, "mustang mustang_gt camaro"),
    "pages": ("{image,text}/#.png", ROOT, "image text"),
    "traffic": ("{train,evaluation,bus,car,ship}/#.png", ROOT, "train evaluation bus car ship"),
    "teams": ("{dev,test,ops,design,sales}/#.txt", ROOT, "dev test ops design sales"),
    "markdown": ("{a,b}/#.txt c/{#,README}.md NOTES.md", ROOT, "a b c"),
    "cats": ("{training_set/training_set,test_set/test_set}/{a,b}/#.jpg", ("training_set", None, "test_set"), "a b"),
    "intel": ("seg_{train/seg_train,test}/{a,b}/#.jpg seg_pred/seg_pred/#.jpg", ("seg_train", None, "seg_test"), "a b"),
    "tumors": ("x/{Training,Dev,Testing}/{a,b}/#.jpg", ("x/Training", "x/Dev", "x/Testing"), "a b"),
    "tiny": ("train/{a,b}/images/#.JPEG {val,test}/images/#.JPEG wnids.txt", ("train", None, None), "a b"),
    "imdb": ("{train,test}/{pos/#.txt,neg/#.txt,urls_pos.txt,a.feat} README", ("train", None, "test"), "pos neg"),
    "news": ("20news-{train,test}/{sci.med,_rec}/5#", ("20news-train", None, "20news-test"), "sci.med _rec"),
    "kvasir": ("Kvasir-SEG/{images,masks}/#.jpg Kvasir-SEG/boxes.json", ROOT, "masks/#.jpg"),
    "x-rays": ("{train,test}/{CXR_png,masks}/#.png", ("train", None, "test"), "masks/#.png"),
    "pets": ("images/a_#.jpg annotations/{trimaps/a_#.png,xmls/a_#.xml,list.txt}", ROOT, "trimaps/a_#.png"),
    "voc": ("JPEGImages/{#,x#}.jpg Segmentation{Class,Object}/#.png Annotations/#.xml", ROOT, "Class/#.png"),
    "carvana": ("{train/#,test/x#}.jpg train_masks/#_mask.gif", ROOT, "train_masks/#_mask.gif"),
    "isic": (
        "1-2_{Training,Test}_Input/I_#.jpg 1_{Training,Test}_GroundTruth/I_#_segmentation.png",
        ("1-2_Training_Input", None, "1-2_Test_Input"),
        "GroundTruth/I_#_segmentation.png",
    ),
    "drone": ("original_images/#.jpg label_images_semantic/#.png", ROOT, "semantic/#.png"),
    "water": ("water_{images,body_masks}/#.jpg", ROOT, "masks/#.jpg"),
    "targets": ("{input,target}/#.png", ROOT, "target/#.png"),
    "extras": ("{images,masks}/#.png overlays/#.jpg", ROOT, "masks/#.png"),
    "one folder": ("#.png #_mask.png", ROOT, "#_mask.png"),
    "segnet": ("{train,val,test}{,annot}/#.png train.txt", ("train", "val", "test"), "annot/#.png"),
    "camvid": ("{train,test}/#.png {train,test}_labels/#_L.png", ("train", None, "test"), "_labels/#_L.png"),
    "split first": ("{train,test}/{images/img_#.jpg,gt/gt_#.png}", ("train", None, "test"), "gt/gt_#.png"),
    "role first": ("{images,masks}/{train,val}/#.png", ("images/train", "images/val", None), "#.png"),
}
# Name -> the photos, the masks that lie among them, and the classes.
MASKED_CLASSES = {
    "busi": ("{benign,no_tumor}/a(#).png", "{benign,no_tumor}/a(#)_mask{,_1}.png", "benign no_tumor"),
    "radiography": ("{COVID,Non-COVID}/images/#.png", "{COVID,Non-COVID}/masks/#.png", "COVID Non-COVID"),
    "mvtec": ("{nut,pill}/test/crack/#.png", "{nut,pill}/ground_truth/crack/#_mask.png", "nut pill"),
    "defects": ("{good,crack}/#.png", "ground_truth/crack/#_mask.png", "good crack"),
    "one folder of masks": ("cat/c#.jpg dog/d#.jpg", "masks/{c,d}#.png", "cat dog"),
    "lossy masks": ("{cat,dog}/#.jpg", "{cat,dog}/#_seg.jpg", "cat dog"),
    "mirrored": ("images/{cat,dog}/#.jpg", "masks/{cat,dog}/#.png", "cat dog"),
    "partitions": ("label={cat,dog}/#.png", "label={cat,dog}/#_mask.png", "cat dog"),
    "a class of masks": ("{face,mask}/#.png", "{face,mask}/#_mask.png", "face mask"),
}


def expand(pattern):
    """Expand braces as a shell does, and # to 0, 1 and 2."""
    if braces := re.search(r"\{(.*?)\}", pattern):
        return [name for each in braces[1].split(",") for name in expand(pattern.replace(braces[0], each, 1))]
    return sorted({pattern.replace("#", k) for k in "012"})


def write_files(folder, patterns):
    """Write a tiny image or a line of text for each name. Return the folder as a string."""
    image = encode(np.eye(8, dtype=np.uint8))
    for name in (name for pattern in patterns.split() for name in expand(pattern)):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        is_image = name.lower().endswith((".png", ".jpg", ".jpeg", ".gif"))
        (folder / name).write_bytes(image if is_image else f"Well, this is {name}.".encode())
    return str(folder)


def write_photos_and_masks(folder, photos, masks=""):
    """Write noise for the `photos`, and a white disk on black for the `masks`. Return the folder as a string."""
    rng = np.random.default_rng(0)
    disk = np.uint8(255) * (np.hypot(*np.indices((96, 96)) - 40) < 20)
    for patterns, is_mask in ((photos, False), (masks, True)):
        for name in (name for pattern in patterns.split() for name in expand(pattern)):
            pixels = disk if is_mask else rng.integers(0, 256, (16, 16, 3), np.uint8)
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(encode(pixels, "JPEG" if name.endswith(".jpg") else "PNG"))
    return str(folder)


def write_table(path, **columns):
    getattr(pd.DataFrame(columns), f"to_{path.suffix[1:]}")(path, index=False)
    return str(path)
