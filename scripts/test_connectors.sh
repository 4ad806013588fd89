#!/usr/bin/env bash
# Run tests/connectors against Spark's own Delta and Iceberg connectors. Arguments go to pytest.
# The connectors are built for one minor version of Spark, so that PySpark is installed beside them and shadows .venv's.
set -eu
cd "$(dirname "$0")/.."

spark=4.1.4 delta=4.4.1 iceberg=1.12.0
folder=$PWD/.venv-connectors/$spark-$delta-$iceberg

if [ ! -f "$folder/installed" ]; then
  command -v mvn >/dev/null || { echo "Maven is required to download the connectors. Install it first." >&2; exit 1; }
  echo "Installing Spark $spark with the Delta and Iceberg connectors (once; about a minute) ..."
  rm -rf "$folder"
  mkdir -p "$folder"
  {
    echo '<project><modelVersion>4.0.0</modelVersion><groupId>sparkdl</groupId><artifactId>connectors</artifactId>'
    echo '<version>1</version><dependencies>'
    printf '<dependency><groupId>%s</groupId><artifactId>%s</artifactId><version>%s</version></dependency>\n' \
      io.delta "delta-spark_${spark%.*}_2.13" $delta org.apache.iceberg "iceberg-spark-runtime-${spark%.*}_2.13" $iceberg
    echo '</dependencies></project>'
  } >"$folder/pom.xml"
  # Spark has the connectors' other dependencies already.
  mvn -q -B -f "$folder/pom.xml" dependency:copy-dependencies -DoutputDirectory=jars \
    -DincludeGroupIds=io.delta,io.unitycatalog,org.apache.iceberg &
  DIST_EXTRA_CONFIG=$PWD/scripts/wheels.cfg .venv/bin/python -m pip install -qq --no-compile --no-deps \
    --disable-pip-version-check --target "$folder/python" "pyspark==$spark"
  wait $!
  mv "$folder"/jars/* "$folder/python/pyspark/jars"
  PYTHONPATH=$folder/python .venv/bin/python scripts/compile_pyspark_zip.py
  touch "$folder/installed"
fi

JAVA_HOME=$(bash scripts/find_old_java.sh)
export JAVA_HOME
# This PySpark leaves sockets to the garbage collector.
PYTHONPATH=$folder/python .venv/bin/python -m pytest -n 2 --dist loadfile -o testpaths=tests/connectors \
  -W ignore::pytest.PytestUnraisableExceptionWarning "$@"
