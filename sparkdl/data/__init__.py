"""The description of the data, its shards and statistics, and the public names of column kinds and readers."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.columns.events.kind import Events
    from sparkdl.columns.kinds.audio import Audio
    from sparkdl.columns.kinds.categories import Categories, Category, Words
    from sparkdl.columns.kinds.chat import Chat
    from sparkdl.columns.kinds.numeric import Number, Sequence
    from sparkdl.columns.kinds.pretrained import Image, Text
    from sparkdl.columns.kinds.sparse_vectors import SparseVector
    from sparkdl.columns.kinds.speech import Speech
    from sparkdl.columns.kinds.tagged_text import TaggedText
    from sparkdl.columns.kinds.tensors import PaddedTensor, Tensor
    from sparkdl.columns.kinds.times import Time
    from sparkdl.columns.vision.augment import ColorJitter, Cutout, Flip, RandomCrop, RandomResizedCrop
    from sparkdl.data.info import DataInfo
    from sparkdl.data.shards.placement import Placement
    from sparkdl.data.shards.reader import ShardReader
    from sparkdl.data.shards.shard import ShardHandle
    from sparkdl.data.spec import DataSpec
    from sparkdl.read.io.files import read_path
    from sparkdl.read.io.options import DataFiles

export_lazily(__name__)

__all__ = [
    "Audio",
    "Categories",
    "Category",
    "Chat",
    "ColorJitter",
    "Cutout",
    "DataFiles",
    "DataInfo",
    "DataSpec",
    "Events",
    "Flip",
    "Image",
    "Number",
    "PaddedTensor",
    "Placement",
    "RandomCrop",
    "RandomResizedCrop",
    "Sequence",
    "ShardHandle",
    "ShardReader",
    "SparseVector",
    "Speech",
    "TaggedText",
    "Tensor",
    "Text",
    "Time",
    "Words",
    "read_path",
]
