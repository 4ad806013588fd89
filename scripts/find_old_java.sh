#!/usr/bin/env bash
# Print a JAVA_HOME for the tests on Spark 4.1, which runs only on Java 17 and 21. Install one if there is none.
set -eu
prefix=$(cd "$(dirname "$0")/.." && pwd)/.venv-java-21
for home in /usr/lib/jvm/*-{21,17}-* "$prefix/lib/jvm"; do
  [ -x "$home/bin/java" ] && echo "$home" && exit 0
done
if ! micromamba create -qy -p "$prefix" --override-channels -c conda-forge openjdk=21 >&2; then
  echo "Spark 4.1 requires Java 17 or 21. Install one of them in /usr/lib/jvm, or install micromamba." >&2
  exit 1
fi
echo "$prefix/lib/jvm"
