#!/usr/bin/env bash
# Run the tests marked `versions` in two environments, side by side:
#   oldest  Python 3.14, with Spark 4.1 on an older Java, and the other pins of scripts/oldest-constraints.txt
#   newest  Python 3.15, with the newest releases of the packages in LATEST, and without ONNX Runtime, which has no build
# Then `extras` runs scripts/test_extras.py, which checks the core and each extra alone at their lower bounds.
# ENVIRONMENTS=oldest selects one of the three, and EXTRAS="faiss mlflow" some extras. OLDEST_PYTHON and NEWEST_PYTHON
# override the versions. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."

# If their newest releases conflict, pip holds back the later package.
LATEST='pyspark numba pandas pyarrow numpy'

find_python() { # VERSION: print an interpreter from the PATH or pyenv, or else install one from conda-forge
  local python prefix=$PWD/.venv-python-$1
  for python in "python$1" "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python "$prefix/bin/python"; do
    "$python" -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null && return
  done
  if ! micromamba create -qy -p "$prefix" --override-channels -c conda-forge "python=$1" >&2; then
    echo "Python $1 is required. Put python$1 on the PATH, or install it with pyenv, or install micromamba." >&2
    return 1
  fi
  echo "$prefix/bin/python"
}

run_environment() { # NAME [PYTEST ARGUMENT...]
  local name=$1 version constraints python onnxruntime=''
  shift
  if [ "$name" = oldest ]; then
    version=${OLDEST_PYTHON:-3.14}
    constraints=$(cat scripts/oldest-constraints.txt)
    onnxruntime=onnxruntime
    JAVA_HOME=$(bash scripts/find_old_java.sh)
    export JAVA_HOME
  else
    version=${NEWEST_PYTHON:-3.15}
    constraints=$(grep -vE "^(${LATEST// /|}|llvmlite|py4j)==" constraints.txt)
  fi
  local venv=$PWD/.venv-$name-$version
  if ! "$venv/bin/python" -m pip --version >/dev/null 2>&1; then
    python=$(find_python "$version")
    "$python" -m venv --clear --upgrade-deps "$venv" >/dev/null 2>&1
  fi
  echo "$constraints" >"$venv/constraints.txt"
  # shellcheck disable=SC2086
  DIST_EXTRA_CONFIG=$PWD/scripts/wheels.cfg "$venv/bin/python" -m pip install -qq --no-compile --upgrade \
    --disable-pip-version-check --prefer-binary -c "$venv/constraints.txt" -e '.[delta,iceberg,image,onnx,plot]' \
    $LATEST duckdb polars obstore pyiceberg-core flask flask-cors hypothesis 'moto[s3]' $onnxruntime pytest \
    pytest-timeout scipy
  "$venv/bin/python" scripts/compile_pyspark_zip.py
  { "$venv/bin/python" -V; "$venv/bin/python" -m pip freeze | grep -E "^(${LATEST// /|})=="; } | xargs
  # Old PySpark leaves sockets to the garbage collector.
  # shellcheck disable=SC2046
  PATH=$venv/bin:$PATH PYTHONDONTWRITEBYTECODE='' "$venv/bin/python" -m pytest -q -m versions -o cache_dir="$venv/pytest" \
    -W ignore::pytest.PytestUnraisableExceptionWarning \
    $(grep -rl --include='test_*.py' 'mark\.versions' tests | sort) "$@"
}

environments=${ENVIRONMENTS:-oldest newest extras}
pids=''
for name in ${environments/extras/}; do
  (run_environment "$name" "$@" 2>&1 | while IFS= read -r line; do echo "[$name] $line"; done) &
  pids="$pids $!"
done
status=0
for pid in $pids; do wait "$pid" || status=1; done
if [[ $environments == *extras* ]]; then
  # shellcheck disable=SC2086
  JAVA_HOME=$(bash scripts/find_old_java.sh) PYTHONPATH=$PWD "${PYTHON:-python3}" scripts/test_extras.py \
    "$(find_python "${OLDEST_PYTHON:-3.14}")" ${EXTRAS:-} || status=1
fi
exit $status
