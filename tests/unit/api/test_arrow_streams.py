"""Arrow streams give the results of the same rows in a table."""

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.source.frames import convert_frame
from tests.support.frames import USES, compute_expected, use_classifier

pytestmark = [pytest.mark.versions, pytest.mark.usefixtures("one_core")]


def open_stream_of_views(rows):
    """Return a reader that can be read once, with the types that Polars exports."""

    def convert(column):
        if pa.types.is_dictionary(column.type):
            return pa.DictionaryArray.from_arrays(column.indices.cast(pa.uint32()), convert(column.dictionary))
        views = {pa.string(): pa.string_view(), pa.list_(pa.string()): pa.large_list(pa.string_view())}
        return pa.array(column.to_pylist(), views[column.type]) if column.type in views else column

    table = pa.table([convert(column.combine_chunks()) for column in rows.columns], rows.column_names)
    return pa.RecordBatchReader.from_batches(table.schema, iter(table.to_batches()))


@pytest.mark.parametrize(
    "use", [pytest.param(use, marks=() if use is use_classifier else pytest.mark.long) for use in USES]
)
def test_a_stream_that_can_be_read_once_gives_the_results_of_a_table(use):
    np.testing.assert_equal(use(open_stream_of_views), compute_expected(use))


def test_a_stream_that_fails_is_not_taken_for_a_shorter_one():
    batch = pa.record_batch({"x": [0.0, 1.0], "y": [0, 1]})

    def read_batches():
        yield batch
        raise OSError("connection lost")

    with pytest.raises(DataError, match="connection lost"):
        sparkdl.fit(pa.RecordBatchReader.from_batches(batch.schema, read_batches()), "mlp", sparkdl.DataSpec("x", "y"))


def test_a_stream_that_was_read_before_is_refused():
    stream = pa.table({"x": [0.0, 1.0], "y": [0, 1]}).to_reader()
    with pytest.raises(DataError, match=r"no rows left.*read_all"):
        sparkdl.fit(stream, "mlp", sparkdl.DataSpec("x", "y"), valid=stream)
    assert convert_frame(pa.RecordBatchReader.from_batches(stream.schema, [])).num_rows == 0


def test_a_single_column_is_not_a_frame():
    with pytest.raises(ConfigError, match="got ChunkedArray"):
        sparkdl.fit(pa.chunked_array([[1.0]]), "mlp", sparkdl.DataSpec("x", "y"))
