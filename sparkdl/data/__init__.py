"""Data specification, file reading, feature encoding and sharding. Only `sparkdl.data.spark` needs Spark."""

from typing import TYPE_CHECKING

from sparkdl.data.synthetic import synthetic
from sparkdl.data.vision.augment import augment
from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.data.info import DataInfo
    from sparkdl.data.io.files import read_path
    from sparkdl.data.io.options import DataFiles
    from sparkdl.data.labels import LabelMap
    from sparkdl.data.preprocess import Preprocess
    from sparkdl.data.schema import RowStorageSpec, resolve_column_storage
    from sparkdl.data.shards.batch_plan import BatchPlan
    from sparkdl.data.shards.local import LocalShards, write_local_shards
    from sparkdl.data.shards.pack import features_to_array
    from sparkdl.data.shards.placement import Placement
    from sparkdl.data.shards.reader import ShardReader
    from sparkdl.data.shards.shard import Shard, ShardFileInfo, ShardHandle, ShardMissing
    from sparkdl.data.spec import DataSpec
    from sparkdl.data.tabular.column_types import KINDS
    from sparkdl.data.tabular.encoder import Preparation, TableEncoder
    from sparkdl.data.tabular.kinds.base import Kind
    from sparkdl.data.tabular.kinds.categories import Categories, Category, Words
    from sparkdl.data.tabular.kinds.chat import Chat
    from sparkdl.data.tabular.kinds.numeric import Number, Sequence
    from sparkdl.data.tabular.kinds.pretrained import Image, Text
    from sparkdl.data.tabular.kinds.sparse_vectors import SparseVector
    from sparkdl.data.tabular.kinds.tagged_text import TaggedText
    from sparkdl.data.tabular.kinds.tensors import PaddedTensor, Tensor
    from sparkdl.data.tabular.kinds.times import Time
    from sparkdl.data.vision.augment import (
        AUGMENTATIONS,
        Augmentation,
        ColorJitter,
        Cutout,
        Flip,
        RandomCrop,
        RandomResizedCrop,
    )

export_lazily(__name__)

__all__ = [
    "AUGMENTATIONS",
    "KINDS",
    "Augmentation",
    "BatchPlan",
    "Categories",
    "Category",
    "Chat",
    "ColorJitter",
    "Cutout",
    "DataFiles",
    "DataInfo",
    "DataSpec",
    "Flip",
    "Image",
    "Kind",
    "LabelMap",
    "LocalShards",
    "Number",
    "PaddedTensor",
    "Placement",
    "Preparation",
    "Preprocess",
    "RandomCrop",
    "RandomResizedCrop",
    "RowStorageSpec",
    "Sequence",
    "Shard",
    "ShardFileInfo",
    "ShardHandle",
    "ShardMissing",
    "ShardReader",
    "SparseVector",
    "TableEncoder",
    "TaggedText",
    "Tensor",
    "Text",
    "Time",
    "Words",
    "augment",
    "features_to_array",
    "read_path",
    "resolve_column_storage",
    "synthetic",
    "write_local_shards",
]
