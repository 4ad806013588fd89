"""Data specification, file reading, feature encoding and sharding. Only `sparkdl.data.spark` needs Spark."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.data.info import DataInfo
    from sparkdl.data.shards.placement import Placement
    from sparkdl.data.shards.reader import ShardReader
    from sparkdl.data.shards.shard import ShardHandle
    from sparkdl.data.spec import DataSpec
    from sparkdl.data.tabular.kinds.audio import Audio
    from sparkdl.data.tabular.kinds.categories import Categories, Category, Words
    from sparkdl.data.tabular.kinds.chat import Chat
    from sparkdl.data.tabular.kinds.events import Events
    from sparkdl.data.tabular.kinds.numeric import Number, Sequence
    from sparkdl.data.tabular.kinds.pretrained import Image, Text
    from sparkdl.data.tabular.kinds.sparse_vectors import SparseVector
    from sparkdl.data.tabular.kinds.speech import Speech
    from sparkdl.data.tabular.kinds.tagged_text import TaggedText
    from sparkdl.data.tabular.kinds.tensors import PaddedTensor, Tensor
    from sparkdl.data.tabular.kinds.times import Time
    from sparkdl.data.vision.augment import ColorJitter, Cutout, Flip, RandomCrop, RandomResizedCrop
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
