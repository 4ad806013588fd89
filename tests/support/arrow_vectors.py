"""Spark ML vectors as Arrow structs."""

import pyarrow as pa

VECTOR = pa.struct([("type", pa.int8()), ("size", pa.int32()), ("indices", pa.list_(pa.int32())),
                    ("values", pa.list_(pa.float64()))])  # fmt: skip


def dense(*values):
    return {"type": 1, "size": None, "indices": None, "values": list(values)}


def sparse(size, items):
    return {"type": 0, "size": size, "indices": list(items), "values": list(items.values())}
