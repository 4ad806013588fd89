"""Compressor classes by configuration name."""

from __future__ import annotations

from sparkdl._base.lazy import LazyRegistry
from sparkdl.comm.compress.base import Compressor

COMPRESSORS = LazyRegistry[type[Compressor]](
    {
        "none": "sparkdl.comm.compress.cast:Uncompressed",
        "fp16": "sparkdl.comm.compress.cast:Float16",
        "bf16": "sparkdl.comm.compress.cast:BFloat16",
        "int8": "sparkdl.comm.compress.cast:Int8",
        "qsgd": "sparkdl.comm.compress.stochastic:QSGD",
        "terngrad": "sparkdl.comm.compress.stochastic:TernGrad",
        "one_bit": "sparkdl.comm.compress.sign:OneBit",
        "power_sgd": "sparkdl.comm.compress.powersgd:PowerSGD",
        "top_k": "sparkdl.comm.compress.sparse:TopK",
        "random_k": "sparkdl.comm.compress.sparse:RandomK",
        "dgc": "sparkdl.comm.compress.sparse:DGC",
        "threshold": "sparkdl.comm.compress.sparse:Threshold",
    }
)
