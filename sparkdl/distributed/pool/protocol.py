"""The messages between the driver and the workers of a pool. A worker answers one request at a time."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl.distributed.protocol.messages import ALIVE, MessageKind, MessageSchema, build_rank_message_schemas
from sparkdl.train import FitSpec, StepVector

TICKETS = 1 << 24  # each start of a worker authenticates with a new number below this one
CHUNK_BYTES = 4 << 20  # shard files are copied in pieces of this size

# The kinds of request. The answer has the same kind.
GRADIENT = "gradient"
VALIDATE = "validate"
BLOCK = "block"  # a share's rows of the next steps, if those are divided by tokens
READ = "read"
WRITE = "write"

_WORK = MessageSchema({"epoch": int, "step": int, "share": int})  # with the arrays of a new step, such as "params"
_POSITION = {"shard": int, "file": int, "offset": int}
REQUESTS = {
    ALIVE: MessageSchema(),
    GRADIENT: _WORK,
    VALIDATE: _WORK,
    BLOCK: _WORK,
    READ: MessageSchema(_POSITION),
    WRITE: MessageSchema(_POSITION),  # with the array "bytes" of the answer to READ
    MessageKind.END: MessageSchema(),
}


class Work(NamedTuple):
    """A work item for a pool worker: compute a gradient, read a block of rows, or validate.

    `share` identifies the part of the data to process, which is a range of row hashes.
    """

    kind: str
    epoch: int
    step: int
    share: int


def build_answer_schemas(fit_spec: FitSpec) -> dict[str, MessageSchema]:
    """Return the schemas of the messages that the workers of a fit send."""
    common = build_rank_message_schemas({})
    profile = {"profile": common[MessageKind.END].data["profile"]}
    metrics = {"metrics": fit_spec.metrics.create_accumulator()}
    length = StepVector.compute_buffer_length(fit_spec.model.layout)
    return {kind: common[kind] for kind in (ALIVE, MessageKind.KERNELS, MessageKind.USAGE, MessageKind.FAILED)} | {
        MessageKind.HELLO: MessageSchema({"host": str, "pid": int, "parent": int}),
        GRADIENT: MessageSchema(profile, metrics | {"vec": np.empty(length, fit_spec.training.dtype)}),
        VALIDATE: MessageSchema(profile, {"metrics": fit_spec.evaluation_metrics.create_accumulator()}),
        BLOCK: MessageSchema(profile),
        READ: MessageSchema(),
        WRITE: MessageSchema(),
    }


def compute_message_limit(fit_spec: FitSpec) -> int:
    """Return the maximum size in bytes of the arrays in a message, in either direction. Shared rows vary in size."""
    vector_bytes = StepVector.compute_buffer_length(fit_spec.model.layout) * np.dtype(fit_spec.training.dtype).itemsize
    row_bytes = 2**31 if fit_spec.shared_rows else 0
    return max(CHUNK_BYTES, vector_bytes + row_bytes + 8 * fit_spec.evaluation_metrics.accumulator_size)
