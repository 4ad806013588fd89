"""Shuffles of Arrow batches whose result is an RDD.

Spark keeps separate Python workers for DataFrame functions and for RDD functions. A stage over an RDD runs in the
workers that later train, which saves starting a second set of processes and generating code for a query.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.serializers import NoOpSerializer, Serializer
from pyspark.sql import DataFrame

from sparkdl.read.spark.columns import TableReader
from sparkdl.spark.errors import retry_failed_rollbacks
from sparkdl.spark.jobs import get_jvm
from sparkdl.spark.session import fail_if_no_executors

if TYPE_CHECKING:
    from pyspark import RDD, SparkContext

KEYED_ROWS = "part int, row binary"

BatchSource = Callable[[], Iterator[pa.RecordBatch]]


def shuffle_batches(
    context: SparkContext, sources: Sequence[BatchSource], num_partitions: int, partition_id_column: str
) -> RDD[pa.RecordBatch]:
    """Run each source as one Spark task, and send each row to the partition whose ID is in `partition_id_column`.

    See `repartition_batches`.
    """
    # Empty tasks make the slots of the next stage start their Python workers during this one.
    slots = min(num_partitions, context.defaultParallelism)
    count = max(len(sources), slots)
    batches = context.parallelize(range(count), count).flatMap(partial(_run_source, sources))
    return repartition_batches(batches, num_partitions, partition_id_column)


def shuffle_frames(
    sources: Sequence[tuple[DataFrame, TableReader]], num_partitions: int, partition_id_column: str
) -> RDD[pa.RecordBatch]:
    """Map each DataFrame's batches with its function, and shuffle the rows as `repartition_batches` does.

    All later jobs over the result read the same shuffle files.
    """
    from pyspark import RDD  # absent from the Connect-only client package

    frames = (df.mapInArrow(partial(_map_to_keyed_rows, fn, partition_id_column), KEYED_ROWS) for df, fn in sources)
    rows = reduce(DataFrame.unionAll, frames).repartitionById(num_partitions, "part").select("row")
    context = rows.sparkSession.sparkContext
    dataset = getattr(rows._jdf, "as")(get_jvm(context).org.apache.spark.sql.Encoders.BINARY())
    with fail_if_no_executors(context):  # adaptive execution runs the shuffle here
        return RDD(retry_failed_rollbacks(dataset.toJavaRDD), context, NoOpSerializer()).map(_deserialize_row)


def repartition_batches(
    batches: RDD[pa.RecordBatch], num_partitions: int, partition_id_column: str
) -> RDD[pa.RecordBatch]:
    """Send each row to the partition whose ID is in `partition_id_column`.

    Rows arrive as one-row batches, so they should be large. `RDD.partitionBy` would buffer ten rows per partition in
    each task and pickle them, so this function calls the JVM classes beneath it.
    """
    pairs = pair_up(batches.mapPartitions(partial(_serialize_keyed_rows, partition_id_column)))
    shuffled = pairs.partitionBy(get_jvm(batches.context).PythonPartitioner(num_partitions, 0))
    return read_values(shuffled, batches.context, NoOpSerializer()).map(_deserialize_row)


def pair_up(records: RDD[bytes]) -> Any:
    """Convert an RDD of alternating keys and values to a JavaPairRDD. Each key is 8 big-endian bytes."""
    raw: Any = records
    raw._bypass_serializer = True
    return get_jvm(raw.context).PairwiseRDD(raw._jrdd.rdd()).asJavaPairRDD()


def read_values(pairs: Any, context: SparkContext, serializer: Serializer) -> RDD[Any]:
    """Return the values of a JavaPairRDD as a Python RDD that is decoded with `serializer`."""
    from pyspark import RDD  # absent from the Connect-only client package

    return RDD(get_jvm(context).PythonRDD.valueOfPair(pairs), context, serializer)


def _run_source(sources: Sequence[BatchSource], index: int) -> Iterable[pa.RecordBatch]:
    return sources[index]() if index < len(sources) else ()


def _serialize_rows(partition_id_column: str, batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[int, bytes]]:
    """Yield each row's partition ID and its bytes."""
    for batch in batches:
        for row, part in enumerate(batch.column(partition_id_column).to_pylist()):
            sink = pa.BufferOutputStream()
            with pa.ipc.new_stream(sink, batch.schema) as stream:
                stream.write_batch(batch.slice(row, 1))
            yield part, sink.getvalue().to_pybytes()


def _serialize_keyed_rows(partition_id_column: str, batches: Iterable[pa.RecordBatch]) -> Iterator[bytes]:
    for part, row in _serialize_rows(partition_id_column, batches):
        yield part.to_bytes(8, "big")
        yield row


def _map_to_keyed_rows(
    fn: TableReader, partition_id_column: str, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for part, row in _serialize_rows(partition_id_column, fn(batches)):
        yield pa.record_batch({"part": pa.array([part], pa.int32()), "row": [row]})


def _deserialize_row(data: bytes) -> pa.RecordBatch:
    return pa.ipc.open_stream(data).read_next_batch()
