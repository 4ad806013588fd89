#!/usr/bin/env bash
# Install packages into .venv, with the versions of constraints.txt. The arguments are those of `pip install`.
# uv is several times faster than pip, but does not read pip's settings. pip therefore installs if those name an index or
# a proxy, and if uv fails.
set -eu
cd "$(dirname "$0")/.."

UV_VERSION=0.14.1
python=.venv/bin/python
pip_install() { "$python" -m pip install -qq --no-compile --disable-pip-version-check "$@"; }

# Build PySpark's 400 MB wheel without compression.
export DIST_EXTRA_CONFIG=$PWD/scripts/wheels.cfg
case $("$python" -m pip config list) in
  *index* | *proxy*) ;;
  *)
    # Copies, because a hard link would let a change of an installed file reach uv's cache.
    { [ -x .venv/bin/uv ] || pip_install "uv==$UV_VERSION"; } &&
      .venv/bin/uv pip install -q --system-certs --link-mode copy --python "$python" -c constraints.txt "$@" && exit 0
    echo "Installing with uv failed; trying pip." >&2
    ;;
esac
pip_install -c constraints.txt "$@"
