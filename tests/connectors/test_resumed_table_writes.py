"""A stopped `predict` job with an expensive model continues into the tables of a catalog."""

import pytest

import sparkdl
from sparkdl.cli.commands import predict
from sparkdl.errors import SparkdlError
from tests.support.pretrained import GOLDEN
from tests.support.scoring_ledger import read_ledger, record_batches

ROWS = 320


@pytest.mark.parametrize(("name", "form"), [("ice.resumed.answers", "iceberg"), ("resumed.answers", "delta")])
def test_a_new_and_an_existing_table_get_only_whole_results(spark, tmp_path, caplog, name, form):
    spark.sql(f"CREATE NAMESPACE {name.rpartition('.')[0]}")
    sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(max_new_tokens=1).save(tmp_path / "model")
    paths = [str(tmp_path / "model"), str(tmp_path / "in")]
    arguments = predict.parse_args([*paths, name, "--output-format", form, "--overwrite"])
    for earlier, word in ((0, "old"), (ROWS, "new")):
        spark.range(ROWS).selectExpr(f"concat('{word} ', id) as prompt").write.mode("overwrite").parquet(paths[1])
        with record_batches(tmp_path / word, fail_after=ROWS // 2), pytest.raises(SparkdlError, match="is stopped"):
            predict.run(arguments)
        assert not earlier or spark.table(name).where("prompt like 'old%'").count() == earlier
        assert spark.catalog.tableExists(name) == bool(earlier)
        with record_batches(tmp_path / word):
            predict.run(arguments)
        assert read_ledger(tmp_path / word).rows.sum() < 1.4 * ROWS
        assert spark.table(name).where(f"prompt like '{word}%'").count() == spark.table(name).count() == ROWS
    assert "cannot continue" not in caplog.text
