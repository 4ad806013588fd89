#!/usr/bin/env bash
# Build .venv/spark.jsa, a class data sharing archive for the installed Java and Spark. It halves Spark's startup work
# when passed with -XX:SharedArchiveFile. An incompatible JVM ignores it.
set -eu
cd "$(dirname "$0")/.."

archive=$PWD/.venv/spark.jsa
fits="$PWD $(${JAVA_HOME:+"$JAVA_HOME/bin/"}java -version 2>&1 | cksum) $(ls -d .venv/lib/python*/site-packages/pyspark-*.dist-info)"
[ -f "$archive" ] && [ "$(cat "$archive.for" 2>/dev/null)" = "$fits" ] && exit 0

echo "Archiving Spark's classes, which halves the time that Spark takes to start (once; half a minute) ..."
rm -f "$archive"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export SPARK_LOCAL_IP=127.0.0.1 PYSPARK_PYTHON=$PWD/.venv/bin/python SPARK_LOCAL_DIRS=$scratch
export SPARK_SUBMIT_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:ArchiveClassesAtExit=$archive"
if ! env -u SPARK_HOME .venv/bin/spark-submit --master 'local[2]' --conf spark.ui.enabled=false \
  scripts/archive_spark.py "$scratch" >"$scratch/out" 2>&1; then
  tail -n 20 "$scratch/out" >&2
  exit 1
fi
printf '%s' "$fits" >"$archive.for"
