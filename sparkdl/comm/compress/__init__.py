"""Gradient compression: quantizers, sparsifiers, error feedback and compressed allreduce."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.comm.compress.base import Compressor
    from sparkdl.comm.compress.cast import BFloat16, Float16, Int8, Uncompressed
    from sparkdl.comm.compress.memory import ErrorFeedback, MomentumResidual, NoErrorFeedback
    from sparkdl.comm.compress.powersgd import PowerSGD
    from sparkdl.comm.compress.sign import OneBit
    from sparkdl.comm.compress.sparse import DGC, RandomK, Threshold, TopK
    from sparkdl.comm.compress.stochastic import QSGD, TernGrad

export_lazily(__name__)

__all__ = [
    "DGC",
    "QSGD",
    "BFloat16",
    "Compressor",
    "ErrorFeedback",
    "Float16",
    "Int8",
    "MomentumResidual",
    "NoErrorFeedback",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "TernGrad",
    "Threshold",
    "TopK",
    "Uncompressed",
]
