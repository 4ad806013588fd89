"""Layers, losses and models. They are immutable descriptions; parameters are passed in separately."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily
from sparkdl.nn.summary import summary

if TYPE_CHECKING:
    from sparkdl._base.inputs import Input
    from sparkdl._base.typing import Array, Shape
    from sparkdl.interop.torch.importing import from_torch
    from sparkdl.nn.autodiff.layers import apply_layer
    from sparkdl.nn.autodiff.traced import stop_gradient
    from sparkdl.nn.containers.checkpointed import Checkpointed
    from sparkdl.nn.containers.graph import Graph, Node
    from sparkdl.nn.containers.operator_graph import OperatorGraph
    from sparkdl.nn.containers.sequential import Concat, Container, Residual, Sequential
    from sparkdl.nn.cost import Cost
    from sparkdl.nn.gradients import Grads
    from sparkdl.nn.initializers import (
        Constant,
        GlorotNormal,
        GlorotUniform,
        HeNormal,
        HeUniform,
        LecunNormal,
        LecunUniform,
        MemberUniform,
        Ones,
        Orthogonal,
        RandomNormal,
        Signs,
        Zeros,
    )
    from sparkdl.nn.layer import CommunicationHooks, Ctx, Layer, Params, ParamSpec
    from sparkdl.nn.layers.activation import (
        ELU,
        GELU,
        Arctan,
        Arctanh,
        LeakyReLU,
        Log,
        LogSigmoid,
        LogSoftmax,
        ReLU,
        Sigmoid,
        SiLU,
        Softmax,
        Softplus,
        Tanh,
    )
    from sparkdl.nn.layers.attention import MultiHeadAttention, PositionalEncoding
    from sparkdl.nn.layers.audio import AudioEncoder
    from sparkdl.nn.layers.batch_ensemble import MemberDense, MemberMean, Members
    from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
    from sparkdl.nn.layers.conv1d import AvgPool1D, Conv1D, Conv1DTranspose, MaxPool1D
    from sparkdl.nn.layers.conv3d import AvgPool3D, Conv3D, MaxPool3D
    from sparkdl.nn.layers.cross_attention import CrossAttention
    from sparkdl.nn.layers.decoder import TextDecoder
    from sparkdl.nn.layers.dense import Dense
    from sparkdl.nn.layers.dropout import Dropout
    from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise, HardSwish, Power, PReLU
    from sparkdl.nn.layers.embedding import Embedding
    from sparkdl.nn.layers.embedding_bag import EmbeddingBag
    from sparkdl.nn.layers.encoder_decoder import EncoderDecoder, EncoderDecoderPooler
    from sparkdl.nn.layers.encoders import ImageEncoder, TextEncoder, VisionTransformer
    from sparkdl.nn.layers.events import EventPooling
    from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm, RMSNorm
    from sparkdl.nn.layers.locally_connected import LocallyConnected2D
    from sparkdl.nn.layers.next_item import NextItem
    from sparkdl.nn.layers.normalization import BatchNorm
    from sparkdl.nn.layers.parameter import Expand, Parameter
    from sparkdl.nn.layers.pooling import (
        AdaptiveAvgPool1D,
        AdaptiveAvgPool2D,
        AdaptiveMaxPool1D,
        AdaptiveMaxPool2D,
        AvgPool2D,
        GlobalAvgPool,
        MaxPool2D,
    )
    from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN
    from sparkdl.nn.layers.resize import Crop2D, PadChannels, UpSample2D, ZeroPad2D
    from sparkdl.nn.layers.shape import Flatten, Pad, Permute, Reduce, Reshape, Slice, Take
    from sparkdl.nn.layers.speech import SpeechDecoder
    from sparkdl.nn.layers.tabular import TableEmbedding
    from sparkdl.nn.layers.text_readers import HypothesisScorer, PairEncoder, WordEncoder
    from sparkdl.nn.layers.tokens import FeatureTokens, ListTokens, MarkSteps
    from sparkdl.nn.layers.transformer import TransformerBlock
    from sparkdl.nn.layout import Layout
    from sparkdl.nn.losses.basic import MAE, MSE, BinaryCrossEntropy, Huber, Loss, SoftmaxCrossEntropy
    from sparkdl.nn.losses.contrastive import InBatchContrastive
    from sparkdl.nn.losses.focal import Focal
    from sparkdl.nn.losses.function import FunctionLoss
    from sparkdl.nn.losses.graph import GraphLoss
    from sparkdl.nn.losses.joint import Joint, Reconstruction
    from sparkdl.nn.losses.margin import BinaryHinge, Hinge, Triplet
    from sparkdl.nn.losses.multitask import MultiTask
    from sparkdl.nn.losses.pixels import PerPixel, PerStep
    from sparkdl.nn.losses.regression import Poisson, Quantile, Tweedie
    from sparkdl.nn.losses.sampled_softmax import SampledSoftmax
    from sparkdl.nn.losses.standardized import AsinhScaled, Standardized
    from sparkdl.nn.losses.token_mean import TokenMean
    from sparkdl.nn.losses.vector import CosineDistance, KLDivergence
    from sparkdl.nn.model import BatchLossTotals, Model
    from sparkdl.nn.testing import check_layer, check_loss
    from sparkdl.nn.transforms.fold import fuse_for_inference
    from sparkdl.nn.transforms.torchvision import from_torchvision
    from sparkdl.nn.transforms.transfer import copy_matching_weights, freeze, replace_head, unfreeze

export_lazily(__name__)

__all__ = [
    "ELU",
    "GELU",
    "GRU",
    "LSTM",
    "MAE",
    "MSE",
    "AdaptiveAvgPool1D",
    "AdaptiveAvgPool2D",
    "AdaptiveMaxPool1D",
    "AdaptiveMaxPool2D",
    "Affine",
    "Arctan",
    "Arctanh",
    "Array",
    "AsinhScaled",
    "AudioEncoder",
    "AvgPool1D",
    "AvgPool2D",
    "AvgPool3D",
    "BatchLossTotals",
    "BatchNorm",
    "BinaryCrossEntropy",
    "BinaryHinge",
    "Checkpointed",
    "Clip",
    "CommunicationHooks",
    "Concat",
    "Constant",
    "Container",
    "Conv1D",
    "Conv1DTranspose",
    "Conv2D",
    "Conv2DTranspose",
    "Conv3D",
    "CosineDistance",
    "Cost",
    "Crop2D",
    "CrossAttention",
    "Ctx",
    "Dense",
    "Dropout",
    "Elementwise",
    "Embedding",
    "EmbeddingBag",
    "EncoderDecoder",
    "EncoderDecoderPooler",
    "EventPooling",
    "Expand",
    "FeatureTokens",
    "Flatten",
    "Focal",
    "FunctionLoss",
    "GlobalAvgPool",
    "GlorotNormal",
    "GlorotUniform",
    "Grads",
    "Graph",
    "GraphLoss",
    "GroupNorm",
    "HardSwish",
    "HeNormal",
    "HeUniform",
    "Hinge",
    "Huber",
    "HypothesisScorer",
    "ImageEncoder",
    "InBatchContrastive",
    "Input",
    "Joint",
    "KLDivergence",
    "Layer",
    "LayerNorm",
    "Layout",
    "LeakyReLU",
    "LecunNormal",
    "LecunUniform",
    "ListTokens",
    "LocallyConnected2D",
    "Log",
    "LogSigmoid",
    "LogSoftmax",
    "Loss",
    "MarkSteps",
    "MaxPool1D",
    "MaxPool2D",
    "MaxPool3D",
    "MemberDense",
    "MemberMean",
    "MemberUniform",
    "Members",
    "Model",
    "MultiHeadAttention",
    "MultiTask",
    "NextItem",
    "Node",
    "Ones",
    "OperatorGraph",
    "Orthogonal",
    "PReLU",
    "Pad",
    "PadChannels",
    "PairEncoder",
    "ParamSpec",
    "Parameter",
    "Params",
    "PerPixel",
    "PerStep",
    "Permute",
    "Poisson",
    "PositionalEncoding",
    "Power",
    "Quantile",
    "RMSNorm",
    "RandomNormal",
    "ReLU",
    "Reconstruction",
    "Reduce",
    "Reshape",
    "Residual",
    "SampledSoftmax",
    "Sequential",
    "Shape",
    "SiLU",
    "Sigmoid",
    "Signs",
    "SimpleRNN",
    "Slice",
    "Softmax",
    "SoftmaxCrossEntropy",
    "Softplus",
    "SpeechDecoder",
    "Standardized",
    "TableEmbedding",
    "Take",
    "Tanh",
    "TextDecoder",
    "TextEncoder",
    "TokenMean",
    "TransformerBlock",
    "Triplet",
    "Tweedie",
    "UpSample2D",
    "VisionTransformer",
    "WordEncoder",
    "ZeroPad2D",
    "Zeros",
    "apply_layer",
    "check_layer",
    "check_loss",
    "copy_matching_weights",
    "freeze",
    "from_torch",
    "from_torchvision",
    "fuse_for_inference",
    "replace_head",
    "stop_gradient",
    "summary",
    "unfreeze",
]
