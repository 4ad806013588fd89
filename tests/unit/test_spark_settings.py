"""Settings that are empty, hidden or fixed."""

from types import SimpleNamespace

from pyspark.errors import AnalysisException

from sparkdl.api.inference.spark import VECTOR, _enable_batch_splitting_for_large_outputs
from sparkdl.lake.sources.query import escape_sql_braces


def refuse(key, value):
    raise AnalysisException(f"Setting {key} is not allowed on this cluster.")


def create_session(settings):
    return SimpleNamespace(conf=SimpleNamespace(get=settings.get, set=refuse))


def test_spark_substitutes_a_variable_that_is_empty():
    sql = "SELECT 'a${empty}', '${unset}'"
    assert escape_sql_braces(create_session({"empty": ""}), sql, False) == "SELECT 'a${empty}', '$' '{unset}'"


def test_wide_predictions_are_split_however_a_platform_words_its_refusal():
    scorer = SimpleNamespace(output_width=100_000, schema=[SimpleNamespace(dataType=VECTOR)])
    assert _enable_batch_splitting_for_large_outputs(create_session({}), scorer)
