"""Through Spark's connectors too, copied columns and untouched rows come back identical."""

import random

import pytest

from tests.conftest import DRAW
from tests.support.commands import require_success
from tests.support.copies import MODEL, PARTITIONS, check_two_writes


@pytest.mark.parametrize("table_format", ["delta", "iceberg"])
def test_copied_columns_and_untouched_rows_are_identical(spark, tmp_path, table_format):
    out = tmp_path / "out" if table_format == "delta" else "ice.db.copies"
    name = f"delta.`{out}`" if table_format == "delta" else out

    def predict(data, *options):
        if table_format == "iceberg" and "--overwrite" in options:
            spark.sql(f"ALTER TABLE {name} ADD COLUMN second string")
        require_success("predict", MODEL, data, out, "--output-format", table_format, *options)

    def read():
        return [row.asDict() for row in spark.table(name).collect()]

    check_two_writes(random.Random(f"{DRAW}{table_format}"), tmp_path, ".csv", list(PARTITIONS), predict, read)
