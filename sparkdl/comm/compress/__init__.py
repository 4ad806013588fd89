"""Gradient compression: quantizers, sparsifiers, error feedback and compressed allreduce."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl._typing import Segment
    from sparkdl.comm.compress.base import Compressor, Route, SummableCompressor
    from sparkdl.comm.compress.cast import BFloat16, Float16, Int8, Uncompressed
    from sparkdl.comm.compress.exchange import CompressionTraffic, compressed_allreduce, create_message_rng
    from sparkdl.comm.compress.memory import (
        CompressorState,
        ErrorFeedback,
        ErrorFeedbackPolicy,
        MomentumResidual,
        NoErrorFeedback,
    )
    from sparkdl.comm.compress.powersgd import PowerSGD
    from sparkdl.comm.compress.registry import COMPRESSORS
    from sparkdl.comm.compress.sign import OneBit
    from sparkdl.comm.compress.sparse import DGC, RandomK, Threshold, TopK
    from sparkdl.comm.compress.stochastic import QSGD, TernGrad
    from sparkdl.comm.compress.traffic import CompressionTrafficEstimate, estimate_compression_traffic

export_lazily(__name__)

__all__ = [
    "COMPRESSORS",
    "DGC",
    "QSGD",
    "BFloat16",
    "CompressionTraffic",
    "CompressionTrafficEstimate",
    "Compressor",
    "CompressorState",
    "ErrorFeedback",
    "ErrorFeedbackPolicy",
    "Float16",
    "Int8",
    "MomentumResidual",
    "NoErrorFeedback",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "Route",
    "Segment",
    "SummableCompressor",
    "TernGrad",
    "Threshold",
    "TopK",
    "Uncompressed",
    "compressed_allreduce",
    "create_message_rng",
    "estimate_compression_traffic",
]
