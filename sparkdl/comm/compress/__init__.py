"""Gradient compression: quantizers, sparsifiers, error feedback and compressed allreduce."""

from __future__ import annotations

from sparkdl.comm.compress.base import Compressor, Route, Segment, Summable
from sparkdl.comm.compress.cast import BFloat16, Float16, Int8, Uncompressed
from sparkdl.comm.compress.exchange import Traffic, compressed_allreduce, create_message_rng
from sparkdl.comm.compress.memory import CompressorState, ErrorFeedback, Forgetful, Memory, MomentumResidual
from sparkdl.comm.compress.powersgd import PowerSGD
from sparkdl.comm.compress.registry import COMPRESSORS
from sparkdl.comm.compress.sign import OneBit
from sparkdl.comm.compress.sparse import DGC, RandomK, Threshold, TopK
from sparkdl.comm.compress.stochastic import QSGD, TernGrad
from sparkdl.comm.compress.traffic import CompressionTrafficEstimate, estimate_compression_traffic

__all__ = [
    "COMPRESSORS",
    "DGC",
    "QSGD",
    "BFloat16",
    "CompressionTrafficEstimate",
    "Compressor",
    "CompressorState",
    "ErrorFeedback",
    "Float16",
    "Forgetful",
    "Int8",
    "Memory",
    "MomentumResidual",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "Route",
    "Segment",
    "Summable",
    "TernGrad",
    "Threshold",
    "TopK",
    "Traffic",
    "Uncompressed",
    "compressed_allreduce",
    "create_message_rng",
    "estimate_compression_traffic",
]
